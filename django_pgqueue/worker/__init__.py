"""The process that `runworker` starts. Begin reading at `main`, then `loop`, `dispatcher` and `executor`."""
