"""The health and statistics of the whole queue. `job_story` describes one job, and `exporters` serve other systems."""
