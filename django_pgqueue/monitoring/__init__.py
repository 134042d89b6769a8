"""Statistics, status, health, metrics, tracing and job history, for the admin, commands and workers."""
