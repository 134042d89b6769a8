"""How to enqueue jobs with each library. These modules run in the library's virtual environment.

An adapter defines `enqueue(task_name, argument)` and `enqueue_many(task_name, arguments)`. It defines `setup()` if
Django's migrations do not create its tables. Every adapter has the tasks `insert_note`, `edit_note` and
`record_start`. The libraries in `benchmarks.workloads` also have the tasks of their workloads.
"""
