"""Read the settings that decide where email is queued and which backend delivers it.

The `mail` package and the system checks call this module. In tests, a worker also uses it to pass the email settings
to its child processes.
"""

import sys
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from typing import Any

from django.conf import global_settings, settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from .. import constants
from . import (
    SMTP_BACKEND_PATH,
    backend_aliases,
    get_backend_queues,
    get_max_argument_bytes_by_backend,
    get_raw_backend_options,
    inherits_from,
)

EMAIL_BACKEND_PATH = "django_pgqueue.mail.EmailBackend"
LOCMEM_BACKEND_PATH = "django.core.mail.backends.locmem.EmailBackend"


def get_email_task_backend() -> str:
    """Return the alias in TASKS for email jobs: "default", unless only other aliases are queue backends."""
    aliases = backend_aliases()
    return aliases[0] if aliases and "default" not in aliases else "default"


def _get_email_option(name: str, default: str) -> str:
    value: str = get_raw_backend_options(get_email_task_backend()).get(name, default)
    return value


def get_email_queue(queue_name: str | None) -> str:
    """Return a mailer's queue, or else EMAIL_QUEUE. Raise ImproperlyConfigured if QUEUES does not allow it."""
    alias = get_email_task_backend()
    queue = queue_name or _get_email_option("EMAIL_QUEUE", "default")
    if (queues := get_backend_queues(alias)) and queue not in queues:
        raise ImproperlyConfigured(
            f"The email queue {queue!r} is not in TASKS[{alias!r}]['QUEUES']. Add it there, or choose another"
            " queue with the EMAIL_QUEUE option or the mailer's 'queue_name'."
        )
    return queue


def get_email_queues() -> set[str]:
    """Return EMAIL_QUEUE and the queues of the mailers, without validating them."""
    names = (options.get("queue_name") for options in iter_queued_mailer_options())
    return {_get_email_option("EMAIL_QUEUE", "default"), *filter(None, names)}


def get_max_email_bytes() -> int:
    """Return the size limit for the arguments of an email job."""
    return max(
        get_max_argument_bytes_by_backend().get(get_email_task_backend(), 0), constants.MAX_EMAIL_BYTES
    )


def _get_mailers() -> Mapping[str, Mapping[str, Any]] | None:
    return getattr(settings, "MAILERS", None)


def _get_deprecated_setting(name: str) -> Any:
    with warnings.catch_warnings(action="ignore"):
        return getattr(settings, name, getattr(global_settings, name))


def _get_smtp_address() -> tuple[str, str]:
    return str(_get_deprecated_setting("EMAIL_HOST")), str(_get_deprecated_setting("EMAIL_PORT"))


@cache
def get_startup_settings() -> tuple[list[str], tuple[str, str]]:
    """Return the project's own delivery backends and SMTP address."""
    paths = [SMTP_BACKEND_PATH]  # A test that replaces TASKS gets this default without choosing it.
    with suppress(AttributeError, LookupError, TypeError):  # The system checks report a malformed TASKS.
        paths += [
            get_raw_backend_options(alias).get("EMAIL_DELIVERY_BACKEND", "") for alias in settings.TASKS
        ]
    return paths, _get_smtp_address()


def _is_test_environment_set_up() -> bool:
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def _get_delivery_backend_path() -> str:
    """Return EMAIL_DELIVERY_BACKEND, but never the project's own destination in a test."""
    path = _get_email_option("EMAIL_DELIVERY_BACKEND", SMTP_BACKEND_PATH)
    own_paths, own_address = get_startup_settings()
    if not _is_test_environment_set_up() or path not in own_paths:
        return path
    with suppress(ImportError):
        if _get_smtp_address() != own_address and inherits_from(import_string(path), SMTP_BACKEND_PATH):
            return path
    return LOCMEM_BACKEND_PATH


def is_addressed_to_admins(recipients: Sequence[str]) -> bool:
    """Return whether these are exactly the recipients of `mail_admins()`."""
    admins = (each[-1] if isinstance(each, list | tuple) else each for each in settings.ADMINS)
    return set(map(str, recipients)) == set(map(str, admins))


def get_test_email_settings() -> dict[str, Any]:
    """Return the current email settings if a test may have changed them, for `apply_email_settings()`.

    Django's test cases create `mail.outbox` even if the test runner has not set up the test environment.
    """
    if not (_is_test_environment_set_up() or hasattr(mail, "outbox")):
        return {}
    if (mailers := _get_mailers()) is not None:
        return {"MAILERS": mailers}
    names = [name for name in [*dir(global_settings), "EMAIL_FILE_PATH"] if name.startswith("EMAIL_")]
    with warnings.catch_warnings(action="ignore"):  # These settings are deprecated.
        values = {name: getattr(settings, name) for name in names if hasattr(settings, name)}
    return {**values, "EMAIL_DELIVERY_BACKEND": _get_delivery_backend_path()}


def apply_email_settings(values: Mapping[str, Any]) -> None:
    """Make a child process, which has loaded the settings again, send email as its parent does."""
    for name, value in values.items():
        if name == "EMAIL_DELIVERY_BACKEND":
            params: dict[str, Any] = settings.TASKS[get_email_task_backend()]
            params["OPTIONS"] = {**params.get("OPTIONS", {}), name: value}
        else:
            with warnings.catch_warnings(action="ignore"):
                setattr(settings, name, value)


def get_default_delivery_mailer() -> str | None:
    """Return the mailer for jobs that were enqueued before the project adopted MAILERS, or None without MAILERS."""
    mailers = _get_mailers()
    return None if mailers is None else mailers.get("default", {}).get("OPTIONS", {}).get("using", "default")


def get_delivery_backend_class(using: str | None) -> Any:
    """Return the email backend class of the mailer `using` or, without MAILERS, of EMAIL_DELIVERY_BACKEND.

    Raise ImproperlyConfigured if there is no such class, or if it would enqueue the message again.
    """
    mailers = _get_mailers()
    if mailers is None and using is None:
        alias = get_email_task_backend()
        # Ignoring this mistake would send real email from a site that is meant to print it.
        if hasattr(settings, "EMAIL_DELIVERY_BACKEND") and not _get_email_option(
            "EMAIL_DELIVERY_BACKEND", ""
        ):
            raise ImproperlyConfigured(
                f"EMAIL_DELIVERY_BACKEND is not a top-level setting. Move it to TASKS[{alias!r}]['OPTIONS']."
            )
        setting, path = "EMAIL_DELIVERY_BACKEND", _get_delivery_backend_path()
    elif mailers and isinstance(using, str) and using in mailers:
        setting, path = f"MAILERS[{using!r}]", mailers[using].get("BACKEND", SMTP_BACKEND_PATH)
    else:
        raise ImproperlyConfigured(
            "The 'using' option of the queue's email backend must be the alias of the mailer that delivers the"
            f" messages, not {using!r}. The aliases in MAILERS are: {', '.join(mailers or ()) or 'none'}."
        )
    try:
        backend_class = import_string(path)
    except ImportError as error:
        raise ImproperlyConfigured(f"{setting} names {path!r}, which cannot be imported: {error}") from None
    if inherits_from(backend_class, EMAIL_BACKEND_PATH):
        raise ImproperlyConfigured(
            f"{setting} cannot deliver queued email, because {path} would enqueue each message again. Use a"
            f" backend that sends email, such as {SMTP_BACKEND_PATH}."
        )
    return backend_class


def iter_queued_mailer_options() -> Iterator[Mapping[str, Any]]:
    """Yield the OPTIONS of each mailer that uses the queue's email backend. EMAIL_BACKEND counts as a mailer."""
    mailers = _get_mailers()
    if mailers is None:
        mailers = {"default": {"BACKEND": _get_deprecated_setting("EMAIL_BACKEND")}}
    for params in mailers.values():
        try:
            backend_class = import_string(params.get("BACKEND") or SMTP_BACKEND_PATH)
        except Exception:  # Django reports the errors of other backends when they are used.
            continue
        if inherits_from(backend_class, EMAIL_BACKEND_PATH):
            yield params.get("OPTIONS", {})
