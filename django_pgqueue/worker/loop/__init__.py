"""The thread that claims jobs, enforces timeouts and saves outcomes. Begin reading at `loop`, then `dispatcher`."""
