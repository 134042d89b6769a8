"""The adapter for PgQueuer. Run this module to start a worker with asyncpg and uvloop."""

import argparse
import asyncio
import os
from concurrent.futures import ThreadPoolExecutor
from functools import cache

import asyncpg
import django
import uvloop
from pgqueuer import PgQueuer
from pgqueuer.db import AsyncpgDriver
from pgqueuer.queries import Queries

runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)


async def connect():
    return AsyncpgDriver(await asyncpg.connect(os.environ["PGQUEUE_DATABASE_URL"]))


@cache
def get_queries():
    return Queries(runner.run(connect()))


def setup():
    runner.run(get_queries().install())


def enqueue(task_name, argument):
    runner.run(get_queries().enqueue(task_name, argument.encode()))


def enqueue_many(task_name, arguments):
    payloads = [argument.encode() for argument in arguments]
    runner.run(get_queries().enqueue([task_name] * len(payloads), payloads, [0] * len(payloads)))


async def run_worker(threads, **options):
    from benchmarks import jobs

    queue = PgQueuer(await connect())
    executor = ThreadPoolExecutor(threads)

    def register_on_threads(function):
        @queue.entrypoint(function.__name__)
        async def run(job):
            await asyncio.get_running_loop().run_in_executor(executor, function, job.payload.decode())

    for function in (jobs.insert_note, jobs.edit_note, jobs.wait, jobs.run_queries, jobs.compute):
        register_on_threads(function)

    @queue.entrypoint("wait_async")
    async def wait_async(job):
        await jobs.wait_async(job.payload.decode())

    @queue.entrypoint("record_start")
    async def record_start(job):
        jobs.record_time(job.payload.decode())

    await queue.run(**options)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(argument_default=argparse.SUPPRESS)
    parser.add_argument("--threads", type=int, default=1)  # Django's async ORM methods also use one thread.
    parser.add_argument("--batch-size", type=int)
    parser.add_argument("--max-concurrent-tasks", type=int)
    django.setup()
    runner.run(run_worker(**vars(parser.parse_args())))
