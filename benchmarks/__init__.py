"""The benchmarks whose results appear in the README and the documentation.

docs/contributing/benchmarks.md describes how to run them. Start reading at `__main__`, which lists the benchmarks and
the module that measures each.

- `bench`, `project`, `server` and `throughput` create databases, start workers and time them.
- `network` delays the workers' requests, as if the servers were remote, or sends them through PgBouncer.
- `mail_server` receives the emails of `features` and `scaling`.
- `libraries` lists the compared queues and their worker options.
- `adapters`, `settings`, `models`, `jobs`, `records` and `tasks` are the Django project that the workers run.
- `results` stores the samples. `publish` writes them to the pages, with the help of `sections` and `chart`.
"""
