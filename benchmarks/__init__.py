"""What this queue costs, beside the raw statements and other queues, on one server in one run.

`python -m benchmarks` starts its own embedded PostgreSQL. To use another server, set PGQUEUE_DATABASE_URL to the URL of
a superuser. It writes results as JSON and as the Markdown of docs/benchmarks.md (`--output docs`), from where
`python -m benchmarks.quoted` takes the figures of other pages. `python -m benchmarks.profile` writes docs/profile.md.
"""
