"""Remember, across the attempts of an email job, which recipients have the message. `delivery` uses this.

Each change is saved as a snapshot among the job's `once()` values, so it is fenced, and is deleted with the job. A
transmission is recorded before it can reach anyone. After a crash or a timeout, it therefore counts as unconfirmed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import nullcontext, suppress
from email.utils import parseaddr
from hashlib import sha256
from typing import Any, Literal

from django.db import IntegrityError, connections

from ..current_job import suppress_errors
from ..db.connections import in_application_transaction, use_temporary_connection
from ..exceptions import JobTimeout
from ..jobs.running.context import save_side_effect_result
from ..jobs.running.local_job import LocalJob

MAX_UNCONFIRMED_COPIES = 2
Outcome = Literal["done", "failed"]


class RecipientLog:
    """The outcome for each recipient of one message. Without a job, nothing is loaded or saved."""

    def __init__(self, job: LocalJob | None) -> None:
        self.job = job
        self._snapshot_count = 0
        # The keys are digests, so that no address is stored outside the job's sensitive argument.
        self._accepted: set[str] = set()
        self._refused: dict[str, str] = {}  # The reasons for permanent refusals.
        self._unconfirmed: Counter[str] = Counter()
        self._outcome: Outcome | None = None  # None while the job will be retried.
        self._saved = self._build_snapshot()
        if job is not None and job.lease.generation > 1:
            self._load(job)

    @property
    def is_empty(self) -> bool:
        """Whether no recipient has refused the message or may have it."""
        return not (self._accepted or self._refused or self._unconfirmed)

    def filter_pending(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses to which the message must still be sent."""
        return [address for address in addresses if self._is_pending(_digest(address))]

    def is_refused(self, address: str) -> bool:
        """Return whether the address has been refused permanently."""
        return _digest(address) in self._refused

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

    def record_transmission(self, addresses: Iterable[str]) -> None:
        """Save that the message is about to reach these addresses. If this raises, it must not be sent."""
        keys = set(map(_digest, addresses))
        self._unconfirmed += Counter(keys)
        try:
            self._save()
        except BaseException:
            self._unconfirmed -= Counter(keys)
            raise

    def record_not_sent(self, addresses: Iterable[str]) -> None:
        """Record that the last transmission has certainly not reached these addresses."""
        self._unconfirmed -= Counter(set(map(_digest, addresses)))

    def record_accepted(self, addresses: Iterable[str]) -> None:
        """Record that these addresses have the message."""
        for key in map(_digest, addresses):
            self._accepted.add(key)
            self._refused.pop(key, None)
            del self._unconfirmed[key]

    def record_refused(self, reasons: Mapping[str, str]) -> None:
        """Record permanent refusals, which `reasons` describes by address."""
        for address, reason in reasons.items():
            self._refused[key := _digest(address)] = reason
            del self._unconfirmed[key]

    def save_outcome(self, outcome: Outcome | None) -> None:
        """Save what the attempt has learned. A database error must not turn an accepted message into a retry."""
        self._outcome = None if self.is_empty else outcome
        with suppress_errors(Exception):
            try:
                self._save()
            except JobTimeout:  # Use the grace period, as once() does.
                with suppress(IntegrityError):  # The interrupted save has committed.
                    self._save()
                raise

    def _is_pending(self, key: str) -> bool:
        is_settled = key in self._accepted or key in self._refused
        return not is_settled and self._unconfirmed[key] < MAX_UNCONFIRMED_COPIES

    def _build_snapshot(self) -> dict[str, Any]:
        return {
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
        if job.lease.attempt == 1:  # An operator's retry restarts the attempts.
            if self._saved["outcome"] == "done":
                self._accepted.clear()
            if self._saved["outcome"] is not None:  # So does a release at shutdown, which must add no copy.
                self._unconfirmed.clear()
            self._refused.clear()
            self._save()

    def _save(self) -> None:
        if (job := self.job) is None or (snapshot := self._build_snapshot()) == self._saved:
            return
        name = f"email-{self._snapshot_count}"
        if job.connections is None:  # A test helper runs the job, perhaps without a database.
            job.store.insert_side_effect_result(
                job.lease, name, job.encode_result(snapshot, "the recipients")
            )
        else:
            # A middleware's transaction would roll the snapshot back when the attempt fails.
            is_atomic = in_application_transaction(connections[job.using])
            with use_temporary_connection(job.using) if is_atomic else nullcontext():
                save_side_effect_result(job, name, snapshot)
        self._saved = snapshot
        self._snapshot_count += 1


def _digest(address: str) -> str:
    """Identify a mailbox, however a backend spells its address."""
    local_part, _, domain = (parseaddr(address)[1] or address).lower().rpartition("@")
    with suppress(UnicodeError):
        domain = domain.encode("idna").decode()
    return sha256(f"{local_part}@{domain}".encode(errors="surrogatepass")).hexdigest()[:16]
