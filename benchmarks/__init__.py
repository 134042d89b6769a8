"""Benchmarks that compare django_pgqueue with raw SQL and other queue libraries on the same server.

`python -m benchmarks` starts its own embedded PostgreSQL. To use another server, set PGQUEUE_DATABASE_URL to the URL of
a superuser. `--output benchmarks` saves the results in benchmarks/benchmarks.json, from which
`python -m benchmarks.quoted` updates the README and docs/reference/benchmarks.md.
`python -m benchmarks.profile` writes benchmarks/profile.md.
"""
