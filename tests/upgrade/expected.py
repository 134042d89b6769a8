"""What the jobs in project/shop must record, whichever versions send and run them."""

# The records of each case in project/shop/cases.py, in order.
FORMAT_1_RECORDS = {
    "arguments_and_headers": [
        {
            "args": [
                "UUID 00000000-0000-0000-0000-000000000001",
                "Decimal 19.90",
                "datetime 2026-03-01 12:30:00+00:00",
                "date 2026-03-01",
                "time 12:30:00",
                "timedelta 1:30:00",
            ],
            "kwargs": {"nested": {"names": ["Zoë", None, 1.5, True]}},
            "headers": {"tenant": 7},
        }
    ],
    "django_decorator": ["plain"],
    "async_task": ["awaited"],
    "transactional_task": ["committed"],
    "bulk": ["item"] * 3,
    "sql_insert_with_former_path": ["inserted"],
    "delayed": ["due"],
    "retry_overrides_and_callback": ["attempt 1", "attempt 2", "callback after 2 errors"],
    "timeout_override": ["timed out"],
    "concurrency_limit": ["alone"] * 3,
    "limit_override": ["arrived", "arrived", "met", "met"],
    "unique_key": ["first"],
    "replaced_duplicate": ["second"],
    "workflow": [[111, 21]],
    "step_that_runs_anyway": ["attempt 1", [1, None]],
    "result_after_complete": [[7]],
    "returned_step": [[5]],
    "email": [
        {
            "subject": "Grüße",
            "body": "Your receipt",
            "from": "shop@example.com",
            "recipients": ["ada@example.com", "archive@example.com"],
            "alternatives": [["<p>Your receipt</p>", "text/html"]],
            "attachments": [["receipt.pdf", "00ff", "application/pdf"]],
        }
    ],
    "celery_countdown": [{"name": "Zoë"}],
    "celery_chain": [13],
    "celery_chord": [[2, 4]],
    "celery_retry": ["0 retries", "1 retries"],
    # The cases `expired` and `celery_revoked_step` must record nothing.
}
CASE_RECORDS = {
    **FORMAT_1_RECORDS,
    "dictionary_keys": [["2", "'a'", "1"]],
    "joined_branches": [[10, 1]],
    "ordered_key": [0, 1, 2, 3],
    "compensation": ["attempt 1", "undone"],
}


def build_payment_records(key: str) -> list[object]:
    """Return the records of a `pay` job whose second run gets the first run's idempotency key and once() value."""
    run = {"key": key, "charge": {"id": "ch_ü1", "made_by_first_run": True}}
    return [run, run, "shipped"]
