"""Tasks that share an `asyncio.Runner`, which keeps the context variables of its first use."""

import asyncio
from contextvars import Context, copy_context

from celery import shared_task

from django_pgqueue.contrib.celery import get_job_context

runners = {}


def run(key, coroutine, **options):
    return runners.setdefault(key, asyncio.Runner()).run(coroutine, **options)


@shared_task(name="get_job_id")
def get_job_id(key, how):
    async def main():
        return (await asyncio.to_thread(get_job_context) if "thread" in how else get_job_context()).job_id

    if how == "started outside a job":
        Context().run(run, key, asyncio.sleep(0))
    return run(key, main(), context=copy_context() if "copied" in how else None)


@shared_task(name="retry_in_runner", bind=True, max_retries=1, default_retry_delay=0)
def retry_in_runner(self, key):
    async def main():
        if not self.request.retries:
            raise self.retry()

    run(key, main())
