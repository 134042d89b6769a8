"""What this queue costs, beside the raw statements and other queues, on one server in one run.

`python -m benchmarks` starts its own embedded PostgreSQL. To use another server, set PGQUEUE_DATABASE_URL to the URL of
a superuser. `--output benchmarks` saves the results in benchmarks/benchmarks.json, from which
`python -m benchmarks.quoted` updates the README and docs/reference/benchmarks.md.
`python -m benchmarks.profile` writes benchmarks/profile.md.
"""
