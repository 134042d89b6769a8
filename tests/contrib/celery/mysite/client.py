"""Run the code that a test sends on standard input, and answer with the value of its last expression."""

import ast
import os
import pickle
import sys
import traceback
from unittest import mock

import django
from celery import current_app

PRELUDE = """
from unittest import mock
from celery import chain, chord, group
from django.db import connection, transaction
from django_pgqueue import operations
from django_pgqueue.models import Job
from mysite import celery_app as app
from mysite.tasks import *
"""


def configure_celery(**settings):
    """Return a context manager that changes Celery's settings."""
    current_app.conf.get("broker_url")  # Until its first use, `conf` is a placeholder.
    assert current_app.backend  # Celery caches the backend, which must not keep the temporary settings.
    return mock.patch.dict(
        current_app.conf.changes, {f"CELERY_{name.upper()}": settings[name] for name in settings}
    )


def evaluate(source, namespace):
    statements = ast.parse(source).body
    last = statements.pop().value if isinstance(statements[-1], ast.Expr) else ast.Constant(None)
    exec(compile(ast.Module(statements, []), "<test>", "exec"), namespace)
    return eval(compile(ast.fix_missing_locations(ast.Expression(last)), "<test>", "eval"), namespace)


def serve():
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # Printed text must not mix with the answers.
    django.setup()
    namespace = {"configure_celery": configure_celery}
    exec(PRELUDE, namespace)
    while sys.stdin.buffer.peek(1):
        source, variables = pickle.load(sys.stdin.buffer)
        namespace.update(variables)
        try:
            answer = pickle.dumps((evaluate(source, namespace), None))
        except Exception:
            answer = pickle.dumps((None, traceback.format_exc()))
        answers.write(answer)
        answers.flush()


if __name__ == "__main__":
    serve()
