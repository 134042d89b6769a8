"""Remember, across the attempts of an email job, which recipients have the message. `delivery` uses this.

Each change is saved as a snapshot among the job's `once()` values, so it is fenced, and is deleted with the job. A
transmission is recorded before it can reach anyone. After a crash or a timeout, it therefore counts as unconfirmed.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from email.utils import parseaddr
from hashlib import sha256
from typing import Any, Literal

from django.db import connections

from ..constants import EventKind, State
from ..current_job import suppress_errors
from ..db.connections import borrow_connection, in_application_transaction, use_temporary_connection
from ..exceptions import JobTimeout
from ..jobs.running.local_job import LocalJob
from ..jobs.running.saved_steps import write_side_effect_result
from ..models import Effect, Event

MAX_UNCONFIRMED_COPIES = 2
Outcome = Literal["done", "failed"]
# An address, or an address and the position of a message among those that the backend sends to it in each attempt.
Recipient = str | tuple[str, int]


class RecipientLog:
    """The outcome for each recipient of one message. Without a job, nothing is loaded or saved."""

    def __init__(self, job: LocalJob | None) -> None:
        self.job = job
        self._snapshot_count = 0
        # The keys are digests, so that no address is stored outside the job's sensitive argument.
        self._named: set[str] = set()  # The message's own recipients.
        self._added: set[str] = set()  # Those that the backend has added, such as for an archive copy.
        self._accepted: set[str] = set()
        self._refused: dict[str, str] = {}  # The reasons for permanent refusals.
        self._unconfirmed: Counter[str] = Counter()
        self._outcome: Outcome | None = None  # None while the job will be retried.
        self._saved = self._build_snapshot()
        if job is not None and job.lease.generation > 1:
            with borrow_connection(job.using):
                self._load(job)

    @property
    def is_empty(self) -> bool:
        """Whether no recipient has refused the message or may have it."""
        return not (self._accepted or self._refused or self._unconfirmed)

    @property
    def is_settled(self) -> bool:
        """Whether nothing remains to be sent."""
        if self.is_empty or not self._named:
            return False
        return self._outcome == "done" or not any(map(self._is_pending, self._named | self._added))

    def record_recipients(self, addresses: Iterable[str]) -> None:
        """Record the recipients that the message names."""
        self._named = set(map(digest, addresses))

    def record_envelope(self, addresses: Iterable[Recipient]) -> None:
        """Record that the backend wants to send to these addresses, so that the job waits for them too."""
        self._added |= set(map(digest, addresses)) - self._named

    def filter_pending[T: Recipient](self, addresses: Iterable[T]) -> list[T]:
        """Return the addresses to which the message must still be sent."""
        return [address for address in addresses if self._is_pending(digest(address))]

    def is_refused(self, address: str) -> bool:
        """Return whether the address has been refused permanently."""
        return digest(address) in self._refused

    def describe_failures(self) -> str:
        """Describe the recipients for whom the job has given up, without naming them, or return ""."""
        parts = []
        if self._refused:
            reasons = ", ".join(sorted(set(self._refused.values())))
            parts.append(f"{len(self._refused)} recipient(s) refused permanently: {reasons}.")
        if count := sum(copies >= MAX_UNCONFIRMED_COPIES for copies in self._unconfirmed.values()):
            parts.append(
                f"Sent twice to {count} recipient(s) without a confirmation, so it may have arrived."
            )
        if parts and self._accepted:
            parts.append(f"A retry skips the {len(self._accepted)} recipient(s) who have the message.")
        return " ".join(parts)

    def record_transmission(self, addresses: Iterable[Recipient]) -> None:
        """Save that the message is about to reach these addresses. If this raises, it must not be sent."""
        keys = set(map(digest, addresses))
        self._unconfirmed += Counter(keys)
        try:
            self._save()
        except BaseException:
            self._unconfirmed -= Counter(keys)
            raise

    def record_not_sent(self, addresses: Iterable[Recipient]) -> None:
        """Record that the last transmission has certainly not reached these addresses."""
        self._unconfirmed -= Counter(set(map(digest, addresses)))

    def record_accepted(self, addresses: Iterable[Recipient]) -> None:
        """Record that these addresses have the message."""
        for key in map(digest, addresses):
            self._accepted.add(key)
            self._refused.pop(key, None)
            del self._unconfirmed[key]

    def record_refused[T: Recipient](self, reasons: Mapping[T, str]) -> None:
        """Record permanent refusals, which `reasons` describes by address."""
        for address, reason in reasons.items():
            self._refused[key := digest(address)] = reason
            del self._unconfirmed[key]

    def save_outcome(self, outcome: Outcome | None) -> None:
        """Save how the attempt has ended."""
        self._outcome = None if self.is_empty else outcome
        self.save()

    def save(self) -> None:
        """Save what the attempt has learned. A database error must not turn an accepted message into a retry."""
        with suppress_errors(Exception):
            try:
                self._save()
            except JobTimeout:  # Use the grace period, as once() does.
                self._save()
                raise

    def _is_pending(self, key: str) -> bool:
        is_settled = key in self._accepted or key in self._refused
        return not is_settled and self._unconfirmed[key] < MAX_UNCONFIRMED_COPIES

    def _build_snapshot(self) -> dict[str, Any]:
        added = sorted(self._added - self._accepted)
        return {
            **({"added": added} if added else {}),
            "accepted": sorted(self._accepted),
            "refused": dict(self._refused),
            "unconfirmed": dict(self._unconfirmed),
            "outcome": self._outcome,
        }

    def _load(self, job: LocalJob) -> None:
        while (found := job.store.get_side_effect_result(job.lease, f"email-{self._snapshot_count}"))[0]:
            self._saved = found[1]
            self._snapshot_count += 1
        self._accepted = set(self._saved["accepted"])
        self._refused = dict(self._saved["refused"])
        self._unconfirmed = Counter(self._saved["unconfirmed"])
        self._added, self._outcome = set(self._saved.get("added", ())), self._saved["outcome"]
        # An operator's retry restarts the attempts. So does a release at shutdown, which must add no copy.
        may_be_retried = self._outcome is not None or (job.lease.attempt == 1 and not self.is_empty)
        if may_be_retried and (states := self._fetch_retried_states(job)):
            if State.DONE in states:
                self._accepted.clear()
                self._added.clear()
            self._unconfirmed.clear()
            self._refused.clear()
            self._outcome = None

    def _fetch_retried_states(self, job: LocalJob) -> set[str | None]:
        """Return the job's state before each manual retry since its recipients were last saved."""
        snapshot = Effect.objects.filter(job_id=job.lease.job_id, key=f"email-{self._snapshot_count - 1}")
        retries = Event.objects.using(job.using).filter(
            job_id=job.lease.job_id, kind=EventKind.RETRIED, generation__gte=snapshot.values("generation")[:1]
        )
        return set(retries.values_list("previous_state", flat=True))

    def _save(self) -> None:
        if (job := self.job) is None or (snapshot := self._build_snapshot()) == self._saved:
            return
        name, text = f"email-{self._snapshot_count}", job.encode_result(snapshot, "the recipients")
        if job.connections is None:  # A test helper runs the job, perhaps without a database.
            job.store.insert_side_effect_result(job.lease, name, text)
        else:
            # A middleware's transaction would roll the snapshot back when the attempt fails.
            is_atomic = in_application_transaction(connections[job.using])
            with use_temporary_connection(job.using) if is_atomic else borrow_connection(job.using):
                write_side_effect_result(job, name, text, is_progress=False)
        self._saved = snapshot
        self._snapshot_count += 1


def digest(recipient: Recipient) -> str:
    """Identify a mailbox, however a backend spells its address. Its later messages get a suffix."""
    address, position = (recipient, 1) if isinstance(recipient, str) else recipient
    local_part, _, domain = (parseaddr(address)[1] or address).lower().rpartition("@")
    with suppress(UnicodeError):
        domain = domain.encode("idna").decode()
    key = sha256(f"{local_part}@{domain}".encode(errors="surrogatepass")).hexdigest()[:16]
    return f"{key}-{position}" if position > 1 else key
