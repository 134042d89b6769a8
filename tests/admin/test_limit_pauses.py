"""Tests that a key's pause can be seen and ended in the admin, the commands and `operations`."""

import json
from datetime import timedelta
from io import StringIO

import pytest
from django.contrib.admin.utils import quote
from django.core.management import CommandError, call_command
from django.db.models.functions import Now
from django.test import Client

from django_pgqueue import Snooze, operations, task
from django_pgqueue.models import Job, LimitState
from django_pgqueue.testing import run_jobs
from tests.admin.helpers import Staff, get_form_data, get_form_errors, get_page_text
from tests.admin.paths import JOBS
from tests.monitoring.test_stalls import stage_stalled_limit
from tests.policies.test_limits import run_unblock
from tests.policies.test_limits_ordered import explain

pytestmark = pytest.mark.django_db(transaction=True)

HOUR = timedelta(hours=1)
LIMITS = "/admin/django_pgqueue/limitstate/"
KEY = f"{__name__}.push"
PAGE, RESUME = (f"{LIMITS}{quote(KEY)}/{view}/" for view in ("change", "resume"))


@task(concurrency=1)
def push(*, is_banned: bool = False) -> None:
    if is_banned:
        raise Snooze(2 * HOUR, pause_limit=True)


@pytest.fixture
def pauser() -> int:
    """Return the ID of a job that paused its key an hour ago. Another job has waited since then."""
    job_id = int(push.enqueue(is_banned=True).id)
    push.enqueue()
    run_jobs()
    Job.objects.update(enqueued_at=Now() - HOUR)
    Job.objects.filter(state="blocked").update(run_after=Now() - HOUR)
    Job.objects.filter(pk=job_id).update(started_at=Now() - HOUR)
    return job_id


def run_command(*args: str) -> str:
    call_command("pgqueue", *args, stdout=(output := StringIO()))
    return output.getvalue()


def list_keys(client: Client, state: str) -> list[str]:
    return [limit.key for limit in client.get(LIMITS, {"state": state}).context["cl"].result_list]


@pytest.mark.slow
@pytest.mark.parametrize("change", [None, operations.cancel, operations.delete, operations.run_now])
def test_key_reads_paused_whatever_happens_to_its_job(superuser_client: Client, pauser: int, change) -> None:
    assert change is None or change(pauser)
    (problem,) = [each for each in operations.overview().problems if each.subject == KEY]
    assert problem.kind == "paused_limit"
    assert problem.text.endswith("is paused and resumes in 2 h 0 min")
    assert problem.hint.endswith(f"pgqueue queues resume-limit {KEY}")
    assert "paused, 2 h 0 min left" in get_page_text(superuser_client.get(LIMITS))
    page = superuser_client.get(PAGE)
    assert "resumes in 2 h 0 min" in get_page_text(page) and "stalled" not in get_page_text(page)
    assert (f'href="{JOBS}{pauser}/change/"' in page.text) == (change is not operations.delete)
    assert f'href="{PAGE}"' in superuser_client.get("/admin/django_pgqueue/").text
    assert f"Limit {KEY}: paused by job {pauser}, resumes in 2 h 0 min" in run_command("status")


def test_status_as_json_lists_the_paused_key(pauser: int) -> None:
    (limit,) = json.loads(run_command("status", "--json"))["paused_limits"]
    assert limit == {"key": KEY, "paused_for": pytest.approx(7200, abs=120), "paused_by_job_id": pauser}


@pytest.mark.slow
def test_list_filters_by_paused_and_stalled(superuser_client: Client, pauser: int) -> None:
    stalled = Job.objects.get(pk=stage_stalled_limit()).limit_key
    LimitState.objects.create(key="idle", concurrency=1)
    operations.set_limit("zero", concurrency=0)
    assert list_keys(superuser_client, "paused") == [KEY]
    assert list_keys(superuser_client, "stopped") == ["zero"]
    assert list_keys(superuser_client, "stalled") == [stalled]
    LimitState.objects.filter(key=stalled).update(paused_until=Now() + HOUR)
    assert list_keys(superuser_client, "stalled") == []
    assert "stalled_limit" not in [problem.kind for problem in operations.overview().problems]


def test_concurrency_of_zero_reads_stopped_because_resume_cannot_end_it(superuser_client: Client) -> None:
    operations.set_limit("zero", concurrency=0)
    text = get_page_text(superuser_client.get(f"{LIMITS}zero/change/"))
    assert "stopped The concurrency is 0" in text
    assert "paused" not in text and "Resume" not in text


def test_job_says_that_it_paused_the_key_and_never_waits_for_itself(pauser: int) -> None:
    sentence = f"This job has paused the limit {KEY}, which resumes in 2 h"
    assert sentence in explain(pauser)
    operations.run_now(pauser)
    assert sentence in explain(pauser) and f"job {pauser} (blocked)" not in explain(pauser)
    operations.resume_limit(KEY)
    assert "has paused" not in explain(pauser)


def test_job_that_paused_another_key_says_so(pauser: int) -> None:
    LimitState.objects.update(key="shared")
    assert "This job has paused the limit shared" in explain(pauser)


@pytest.mark.slow
@pytest.mark.parametrize("interface", ["admin", "command", "python"])
def test_resume_keeps_overrides_and_is_recorded_once(
    superuser_client: Client, pauser: int, interface
) -> None:
    operations.set_limit(KEY, concurrency=3, by="ada")
    name = "anna"
    if interface == "admin":
        page = superuser_client.get(PAGE)
        assert f'formaction="{RESUME}?was_paused=1"' in page.text
        name = page.wsgi_request.user.get_username()
        superuser_client.post(f"{RESUME}?was_paused=1", get_form_data(page))
    elif interface == "command":
        assert "Resumed" in run_command("queues", "resume-limit", KEY, "--by", name)
    else:
        assert operations.resume_limit(KEY, by=name)
    assert len(run_unblock(KEY).jobs) == 1
    assert LimitState.objects.values_list("concurrency_override", "set_by").get() == (3, "ada")
    assert not operations.resume_limit(KEY, by="bob")
    assert "Not paused" in get_page_text(superuser_client.post(RESUME, follow=True))
    assert RESUME not in superuser_client.get(PAGE).text
    rows = superuser_client.get(f"{LIMITS}history/").context["rows"]
    assert [row[1:] for row in rows] == [(name, KEY, "Resumed"), ("ada", KEY, "Overridden: concurrency 3")]


@pytest.mark.slow
def test_resume_saves_valid_edits_and_refuses_invalid_ones(superuser_client: Client, pauser: int) -> None:
    data = get_form_data(superuser_client.get(PAGE))
    assert [*get_form_errors(superuser_client.post(RESUME, data | {"rate_override": "x"}))] == [
        "rate_override"
    ]
    assert operations.limit_status([KEY])[0].paused_for
    superuser_client.post(RESUME, data | {"rate_override": "6/m"})
    (status,) = operations.limit_status([KEY])
    assert (status.paused_for, status.rate) == (None, 0.1)


@pytest.mark.slow
def test_resume_needs_a_post_and_the_permission(
    superuser_client: Client, make_staff_client: Staff, pauser: int
) -> None:
    viewer = make_staff_client("view_limitstate")
    assert RESUME not in viewer.get(PAGE).text
    assert (viewer.post(RESUME).status_code, superuser_client.get(RESUME).status_code) == (403, 302)
    assert operations.limit_status([KEY])[0].paused_for


@pytest.mark.parametrize("key", ["unknown", "", "a\0b", "x********0123456789ab"])
def test_command_refuses_a_key_that_is_not_paused(key: str) -> None:
    with pytest.raises(CommandError) as error:
        run_command("queues", "resume-limit", key)
    assert error.value.returncode == 2


@pytest.fixture
def debt() -> None:
    LimitState.objects.create(key=KEY, rate=1, burst=10, tokens=-11.02 * 86400)


@pytest.mark.usefixtures("debt")
def test_page_and_status_show_a_debt_that_resume_forgives(superuser_client: Client) -> None:
    page = superuser_client.get(PAGE)
    assert "a debt that lasts 11 d 0 h" in get_page_text(page) and f'"{RESUME}"' in page.text
    assert f"Limit {KEY}: spend() has left a debt that lasts 11 d 0 h" in run_command("status")
    status = json.loads(run_command("status", "--json"))
    assert ([each["key"] for each in status["limits_in_debt"]], status["paused_limits"]) == ([KEY], [])
    page = superuser_client.post(RESUME, follow=True)
    assert "Forgave the debt" in get_page_text(page) and RESUME not in page.text
    assert "debt" not in run_command("status")


@pytest.mark.usefixtures("debt")
@pytest.mark.parametrize("has_ended", [False, True])
def test_button_of_a_pause_never_forgives_the_debt(superuser_client: Client, has_ended: bool) -> None:
    LimitState.objects.update(paused_until=Now() + HOUR)
    assert f'"{RESUME}?was_paused=1"' in superuser_client.get(PAGE).text
    if has_ended:
        LimitState.objects.update(paused_until=Now())
    superuser_client.post(f"{RESUME}?was_paused=1")
    (status,) = operations.limit_status([KEY])
    assert status.in_debt_for and not status.paused_for


@pytest.mark.usefixtures("debt")
def test_command_forgives_a_debt() -> None:
    run_command("queues", "resume-limit", KEY)
    assert operations.limit_status([KEY])[0].in_debt_for is None


def test_debt_of_any_size_is_shown(superuser_client: Client) -> None:
    LimitState.objects.create(key=KEY, rate=1e-8, burst=1, tokens=-1e9)
    assert "a debt that lasts" in get_page_text(superuser_client.get(PAGE))


@task(ordered=True)
def deliver() -> None:
    raise Snooze(2 * HOUR, pause_limit=True)


@pytest.mark.parametrize("place", ["admin", "command"])
@pytest.mark.parametrize("is_held", [True, False])
def test_resuming_an_ordered_key_names_the_job_that_holds_the_line(
    superuser_client: Client, place: str, is_held: bool
) -> None:
    head = deliver.enqueue()
    deliver.enqueue()
    run_jobs()
    if not is_held:
        operations.cancel(head)
    if place == "admin":
        text = get_page_text(
            superuser_client.post(f"{LIMITS}{quote(deliver.module_path)}/resume/", follow=True)
        )
    else:
        text = run_command("queues", "resume-limit", deliver.module_path)
    assert "Resumed the limit" in text and ("still wait for job" in text) == is_held
    assert (f"still wait for job {head.id}" in text) == is_held
