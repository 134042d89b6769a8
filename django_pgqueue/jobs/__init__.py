"""The life cycle of a job: enqueueing, claiming, running under a lease, and finishing."""
