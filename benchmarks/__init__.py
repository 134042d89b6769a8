"""What this queue costs, beside the raw statements and other queues, on one server in one run.

`python -m benchmarks` starts an embedded PostgreSQL of its own; PGQUEUE_DATABASE_URL names another server instead, where the
user is a superuser. It writes results as JSON and as the Markdown of docs/benchmarks.md (`--output docs`), from where
`python -m benchmarks.quoted` takes the figures of other pages. `python -m benchmarks.profile` writes docs/profile.md.
"""
