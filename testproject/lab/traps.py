"""Intercepts a worker's COMMIT, or the server's reply to it, in the proxy."""

import threading


class Trap:
    """Holds the COMMIT of the first transaction in which a given statement changed rows.

    The `caught` event is set once the trap holds a connection. Release it with `drop()`, `forward()` or `blackhole()`.

    Args:
        marker: Text that identifies the statement.
        at: "request" holds the COMMIT before the server receives it, and "reply" holds the server's reply to it.
            "before" holds the marked statement itself.
        role: Only match connections whose application name ends with this text.
        isolate: Close the proxy's other connections just before the COMMIT, and refuse new ones until the trap is
            released. A trap stops only one thread. Without isolation, the worker's other threads can see the commit
            and act on it before the scenario kills the worker.
    """

    def __init__(self, marker: str, *, at: str, role: str = "", isolate: bool = False) -> None:
        self.marker = marker.encode()
        self.at = at
        self.role = role
        self.isolate = isolate
        self.caught = threading.Event()
        self.cut = False
        self.blackholed = False
        self._released = threading.Event()

    @property
    def is_released(self) -> bool:
        """Whether `drop()`, `forward()` or `blackhole()` has been called."""
        return self._released.is_set()

    def hold(self) -> bool:
        """Block until the trap is released. Return False if the connection must be closed."""
        self.caught.set()
        self._released.wait()
        return not self.cut

    def drop(self) -> None:
        """Close the intercepted connection, losing the request or its reply."""
        self.cut = True
        self._released.set()

    def blackhole(self) -> None:
        """Discard the intercepted data and all later traffic, without closing the connection."""
        self.blackholed = True
        self._released.set()

    def forward(self) -> None:
        """Forward the intercepted data to its destination."""
        self._released.set()
