"""The adapter for Procrastinate, which uses its Django integration."""

from procrastinate.contrib.django import app

from benchmarks import jobs


@app.task(name="insert_note")
def insert_note(argument):
    jobs.insert_note(argument)


@app.task(name="edit_note")
def edit_note(argument):
    jobs.edit_note(argument)


@app.task(name="record_start")
def record_start(argument):
    jobs.record_time(argument)


def enqueue(task_name, argument):
    app.tasks[task_name].defer(argument=argument)


def enqueue_many(task_name, arguments):
    app.tasks[task_name].batch_defer(*({"argument": argument} for argument in arguments))
