"""The process that `runworker` starts. Begin reading at `main`, then the packages `loop` and `attempt`."""
