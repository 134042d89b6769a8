"""The kombu transport, which Celery uses in place of a broker.

Task messages become jobs, and remote control commands are answered from the queue's tables. Only `runworker` receives
tasks, so nothing can consume them through the transport.

The `celery` command imports this module before Django is set up, so modules that use models are imported lazily.
"""

from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any, ClassVar

import celery
import django
from django.apps import apps
from django.core.exceptions import ImproperlyConfigured
from kombu.transport import virtual

from . import internals
from .messages import RawMessage, open_message
lazy from .control import count_due_jobs, purge, run_command
lazy from .publishing import publish

APP = "django_pgqueue.contrib.celery"
CANNOT_CONSUME = (
    "Nothing can consume messages from django_pgqueue's transport. Run `manage.py runworker` instead of `celery"
    " worker`, and use the admin or `manage.py pgqueue status` instead of Flower or `celery events`."
)


@dataclass
class DeclaredQueue:
    """The reply to a queue's declaration, which counts the queue's due jobs when the number is first read."""

    queue: str
    consumer_count = 0

    @cached_property
    def message_count(self) -> int:
        """The number of jobs that are waiting for a worker."""
        return count_due_jobs(self.queue)

    def __getitem__(self, index: int) -> Any:
        return (self.queue, self.message_count, self.consumer_count)[index]


class Channel(virtual.Channel):
    """Publishes Celery's messages, and delivers the replies to its remote control commands."""

    # The unread replies by queue. Celery sends a command and reads its replies on different channels.
    _replies: ClassVar[defaultdict[str, deque[RawMessage]]] = defaultdict(deque)
    _reply_consumer: tuple[str, Callable[[Any], object]] | None = None

    def basic_publish(self, message: RawMessage, exchange: str, routing_key: str, **kwargs: Any) -> None:
        """Insert a task message as a job, or carry out a remote control command."""
        if not apps.is_installed(APP):
            raise ImproperlyConfigured(
                f"Add {APP!r} to INSTALLED_APPS to use django_pgqueue as Celery's broker."
            )
        message["properties"]["delivery_info"].update(exchange=exchange, routing_key=routing_key)
        if internals.is_control_exchange(exchange):
            return self._run_command(message)
        if exchange == celery.current_app.conf.event_exchange:
            return None  # A system check reports the settings that enable events.
        if "task" not in message["headers"]:
            raise NotImplementedError(
                "django_pgqueue's transport carries only Celery tasks, with task_protocol = 2. Publish other messages"
                " on a separate kombu connection, and use a result backend other than rpc://."
            )
        is_reversed = bool(self.connection.client.transport_options.get("lowest_priority_first"))
        for queue in self._find_queues(exchange, routing_key):
            publish(message, queue, lowest_priority_first=is_reversed)

    def _find_queues(self, exchange: str, routing_key: str) -> list[str]:
        if not exchange:
            return [routing_key]
        # A broker would also know the bindings that its workers have declared.
        for queue in celery.current_app.amqp.queues.values():
            queue.bind(self).declare()
        kind, queues = self.typeof(exchange), set()
        if kind.type != "fanout" and exchange in self.get_exchanges():
            queues = kind.lookup(self.get_table(exchange), exchange, routing_key, None)
        if not queues:
            raise NotImplementedError(
                f"No queue in task_queues is bound to the exchange {exchange!r} with the routing key {routing_key!r}."
                " Broadcast queues are not supported. Send the task to each queue by name instead."
            )
        return sorted(queues)

    def _run_command(self, message: RawMessage) -> None:
        command = open_message(message, accept=None).payload  # This process has just serialized it.
        for reply in run_command(command):
            queue, reply_message = internals.build_reply(self, command, reply)
            self._replies[queue].append(reply_message)

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], object], *args: Any, **kwargs: Any
    ) -> None:
        """Register the reader of a command's replies. Any other consumer ends the process with an explanation."""
        if not internals.is_reply_queue(queue):
            raise SystemExit(CANNOT_CONSUME)  # Celery's worker would treat any other error as temporary.
        self._reply_consumer = queue, callback

    def basic_get(self, queue: str, *args: Any, **kwargs: Any) -> None:
        """Raise NotImplementedError, because only `runworker` receives tasks."""
        raise NotImplementedError(CANNOT_CONSUME)

    def deliver_reply(self) -> bool:
        """Pass the next reply to this channel's consumer. Return False if there is none."""
        if self._reply_consumer is None:
            return False
        queue, callback = self._reply_consumer
        if not self._replies[queue]:
            return False
        callback(self._replies[queue].popleft())
        return True

    def queue_declare(self, queue: str | None = None, passive: bool = False, **kwargs: Any) -> Any:
        """Declare a queue, and report the number of its due jobs."""
        declared = super().queue_declare(queue, passive, **kwargs)
        reply = DeclaredQueue(declared.queue)
        # kombu's Queue passes `nowait`. It declares itself before a message is sent, which must not count a backlog.
        if "nowait" in kwargs and not passive:
            return reply
        return declared._replace(message_count=reply.message_count)

    def queue_delete(self, queue: str, *args: Any, **kwargs: Any) -> None:
        """Discard a reply queue. A task queue keeps its jobs."""
        self._replies.pop(queue, None)
        self._reply_consumer = None

    def queue_purge(self, queue: str, **kwargs: Any) -> int:
        """Cancel the queue's waiting Celery jobs, and return their number."""
        return purge(queue)


class Transport(virtual.Transport):
    """The kombu transport that stores Celery's messages as jobs.

    Select it with `CELERY_BROKER_TRANSPORT = "django_pgqueue.contrib.celery:Transport"` and
    `CELERY_BROKER_URL = "pgqueue://"`. Its only transport option is `lowest_priority_first`, which makes 0 the most
    urgent priority, as it is on Redis.
    """

    Channel = Channel
    driver_type = driver_name = "pgqueue"
    connection_errors = (*virtual.Transport.connection_errors, ConnectionError)
    default_connection_params: ClassVar[dict[str, Any]] = {}  # Otherwise kombu warns that no host was given.

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        if not apps.loading:  # Commands such as `celery inspect` and `celery call` do not set up Django.
            django.setup()
        super().__init__(*args, **kwargs)

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one reply, or raise TimeoutError immediately, because all replies are ready before the first."""
        if not any(channel.deliver_reply() for channel in self.channels):
            raise TimeoutError
