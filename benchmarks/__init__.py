"""The benchmarks whose results appear in the README and in docs/reference/benchmarks.md.

That page describes the method and how to run them. Start reading at `__main__`, which lists the benchmarks.

- `workloads`, `comparison`, `overhead`, `features`, `memory`, `idle` and `rate_limits` produce the published figures.
- `bench`, `project`, `server` and `throughput` create databases, start workers and time them.
- `network` delays the workers' requests, as if the servers were remote, or sends them through PgBouncer.
- `mail_server` receives the emails of `features`.
- `libraries` lists the compared queues and their worker options.
- `adapters`, `settings`, `models`, `jobs`, `records` and `tasks` are the Django project that the workers run.
- `results`, `publish` and `chart` store the samples and turn them into tables and a chart.
"""
