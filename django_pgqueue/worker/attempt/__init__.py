"""The code that runs one attempt of a job, in a thread or a child process. Begin reading at `executor`."""
