"""Check that run_jobs(), a real worker and ImmediateBackend behave identically."""
