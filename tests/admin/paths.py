"""The paths of the admin's pages."""

from django_pgqueue.models import Schedule

JOBS = "/admin/django_pgqueue/job/"
FAILURES = "/admin/django_pgqueue/failure/"
GROUPS = f"{FAILURES}groups/"
QUEUES = "/admin/django_pgqueue/queue/"
SCHEDULES = "/admin/django_pgqueue/schedule/"


def get_schedule_url(schedule: Schedule, view: str = "change") -> str:
    return f"{SCHEDULES}{schedule.pk}/{view}/"
