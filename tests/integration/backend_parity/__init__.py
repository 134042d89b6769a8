"""One table of behaviours that holds for `run_jobs`, for a real worker and for the ImmediateBackend."""
