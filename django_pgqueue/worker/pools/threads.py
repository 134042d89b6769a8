"""The default pool, which runs the jobs that the worker loop claims on threads of the worker process.

The worker loop appends jobs to a deque, wakes idle threads, and replaces threads whose jobs were abandoned. Job
threads pop from the deque without a lock. They run sync jobs themselves and pass async jobs to `Coroutines`.
When an async job finishes, the event loop's thread may take the next async job from the deque directly.

Each job thread owns a `Post` with its current job and counters. Other threads read it and use it to wake the
thread. `Post.lock` ensures that a timeout or cancellation interrupts only the job that it was meant for.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from queue import SimpleQueue

from ...exceptions import INTERRUPTIONS, JobCancelled, JobTimeout
from ...jobs.lease import Holding, uptime
from ...jobs.outcomes import Ending
from ...log import log_extra, logger
from ..executor import JobExecutor
from .base import Bench, Guard, Reach, tend, unguarded
from .coroutines import Coroutines

LAST_COROUTINES_SECONDS = 0.5
# Jobs that take less than this, on average, run one after the other on one thread.
# Without this and the executor's function cache, empty jobs measured 34 instead of 30 microseconds of worker CPU,
# and the worker has no margin over a plain psycopg loop.
SHORT_SECONDS = 0.0002

# How long jobs may wait behind one that does not end, while there are threads without a job.
LOOK_SECONDS = 0.002


class ThreadPool:
    """`size` daemon threads; each job's ending goes to `ended`.

    Jobs that take microseconds run on one of them: to wake another costs more than such a job. The usher wakes more if
    one takes longer. A coroutine is handed over to the event loop, and has a slot there until it ends.
    """

    def __init__(
        self,
        size: int,
        *,
        execution: JobExecutor,
        ended: Callable[[Holding, Ending | None], object],
        name: str,
        guard: Guard = unguarded,
    ) -> None:
        self._size = size
        self._guard = guard
        self._execution = execution
        self._ended = ended
        self._name = name
        self._coroutines = Coroutines(
            execution, over=self._coroutine_over, unbegun=partial(self._coroutine_over, is_followed=False)
        )
        self._waiting: deque[Holding] = deque()  # written by the loop, taken from by the job threads
        self._are_short = False  # the last jobs were
        self._stuck: dict[Holding, float] = {}  # given up, and still on a thread: since when
        self._measured = (0, 0.0)
        self._stopping = False  # written by the main thread, read by the job threads
        self._posts = [Post(number, self._serve, guard) for number in range(size)]
        self._made = size
        self._usher = Usher(ended=lambda: self._ran, left=self._left, call=self._call)

    def start(self) -> None:
        """Start the threads."""
        for post in self._posts:
            post.thread.start()
        if self._size > 1:
            self._usher.start()

    @property
    def free(self) -> int:
        """How many more jobs there is a slot for; negative while jobs wait for one."""
        # Read first: a job on its way to a thread counts twice then, and never not at all.
        waiting = len(self._waiting)
        return len(self._posts) - waiting - self._busy

    @property
    def _busy(self) -> int:
        return sum([post.busy for post in self._posts]) + len(self._coroutines)

    def take_measure(self) -> tuple[int, float]:
        """Return how many jobs have ended since the last call, and for how many seconds they ran in all.

        The loop asks in each cycle: the moment to make up for a thread that could not be started.
        """
        if len(self._posts) < self._size:
            self._replace_missing()
        now = self._ran, self._coroutines.seconds + sum(post.seconds for post in self._posts)
        before, self._measured = self._measured, now
        ran, seconds = max(now[0] - before[0], 0), max(now[1] - before[1], 0.0)
        if ran:
            self._are_short = seconds < ran * SHORT_SECONDS
        return ran, seconds

    @property
    def _ran(self) -> int:
        return self._coroutines.ran + sum([post.ran for post in self._posts])

    def longest_wait(self) -> float:
        """Return for how many seconds the first waiting job has waited for a slot."""
        try:
            return uptime() - self._waiting[0].held_since
        except IndexError:
            return 0.0

    @property
    def is_busy(self) -> bool:
        """Whether a thread is in a job, abandoned or not."""
        return self._busy + len(self._stuck) + self._coroutines.stuck > 0

    def tend_lost(self) -> list[str]:
        """Free what jobs still hold that were given up long ago, and return their tasks: each has a thread for good."""
        return [*tend(self._stuck), *self._coroutines.tend_lost()]

    def abandon(self, holding: Holding) -> None:
        """Give up on a job that has run for too long, and put a new thread in the place of the one it holds.

        JobTimeout is raised in the old thread, which ends it at its next step in Python; one that never
        comes back from a call stays as it is, and can no longer write anything fenced.
        """
        if holding.fate.abandoned:
            return
        post = self._post_of(holding)
        if post is not None:
            self._interrupt(post, holding, JobTimeout)
        elif self._coroutines.give_up(holding):
            self._call(1)

    def cancel(self, holding: Holding, *, forced: bool) -> Reach:
        """Tell a job, or interrupt it as after a timeout, by JobCancelled; a coroutine is cancelled in any case."""
        with suppress(ValueError, IndexError):  # a thread has taken it, or takes another one just now
            self._waiting.remove(holding)
            return Reach.TAKEN_BACK
        post = self._post_of(holding)
        if post is None:
            reach = self._coroutines.cancel(holding, forced=forced)
            if reach in (Reach.TAKEN_BACK, Reach.INTERRUPTED):
                self._call(1)
            return reach
        if not forced:
            return Reach.TOLD
        return Reach.INTERRUPTED if self._interrupt(post, holding, JobCancelled) else Reach.NOT_NOW

    def _post_of(self, holding: Holding) -> Post | None:
        return next((post for post in self._posts if post.holding is holding), None)

    def _interrupt(self, post: Post, holding: Holding, error: type[Exception]) -> bool:
        """Raise `error` in the thread of a job, and put a new one in its place; False if it is not in the job now."""
        with post.lock:  # so that it reaches a thread that is still in this job
            if post.holding is not holding:
                return False
            holding.fate.abandoned = True
            self._stuck[holding] = time.monotonic()
            ctypes.pythonapi.PyThreadState_SetAsyncExc(
                ctypes.c_ulong(post.thread.ident or 0), ctypes.py_object(error)
            )
            # Else a wait for the server would hold thread and session as long as it lasts.
            holding.cut_sessions(for_good=True)
        self._posts = [each for each in self._posts if each is not post]
        if refusal := self._replace_missing():
            logger.warning(
                "No thread for the next jobs (%s); trying again", refusal, extra=log_extra("thread_start_failed")
            )
        return True

    def _replace_missing(self) -> RuntimeError | None:
        """Start threads in the places of those that were given up; return why the system refuses one now."""
        while len(self._posts) < self._size:
            before, post = self._posts, Post(self._made, self._serve, self._guard)
            self._posts = [*before, post]  # first: it may be busy at once
            try:
                post.thread.start()
            except RuntimeError as error:
                self._posts = before
                return error
            self._made += 1
        return None

    def submit(self, holdings: Sequence[Holding]) -> None:
        """Run these jobs as threads become free."""
        self._waiting.extend(holdings)
        if not (self._are_short and any(post.busy for post in self._posts)):
            self._call(1 if self._are_short else len(holdings))
        if self._left():
            self._usher.look()

    def _left(self) -> int:
        """Return how many jobs wait although there is a slot for one."""
        return len(self._waiting) if self._busy < len(self._posts) else 0

    def _call(self, jobs: int) -> None:
        """Wake a thread for each of so many jobs, as far as there are idle ones; always the first, which are warm."""
        for post in self._posts:
            if jobs <= 0:
                break
            if not (post.busy or post.is_called):
                post.is_called = True
                post.calls.put(None)
                jobs -= 1

    def take_unstarted(self) -> list[Holding]:
        """Return the jobs that no thread has begun, which then will not run."""
        taken = []
        with suppress(IndexError):
            while True:
                taken.append(self._waiting.popleft())
        return taken

    def stop(self, timeout: float) -> None:
        """Let the threads end after the job they are in, and wait up to `timeout` seconds for them."""
        self._stopping = True
        self._usher.stop()
        for post in self._posts:
            post.calls.put(None)
        for post in self._posts:
            post.thread.join(timeout / self._size)
        self._coroutines.stop(timeout=max(timeout, LAST_COROUTINES_SECONDS))

    def _serve(self, post: Post) -> None:
        bench = Bench(self._execution, name=f"{self._name} {post.number}")
        holding: Holding | None = None
        try:
            while (holding := self._next(post)) is not None:
                holding.sessions = bench.sessions
                post.holding = holding  # already: to ask may import the task, and that may take too long
                is_async = self._execution.is_async(holding)
                if is_async:
                    with post.lock:
                        post.holding = holding.sessions = None
                if holding.fate.abandoned:
                    break
                if is_async:
                    self._coroutines.add(holding)
                    post.busy = False  # before it starts: its end finds the slot free
                    self._coroutines.start(holding)
                elif not self._run_on(bench, post, holding):
                    break
        except INTERRUPTIONS:
            pass  # raised for a job that was given up, and that ended by itself just before
        except BaseException as error:  # outside a job: the thread is the worker's, which ends
            if holding is not None:
                how = f"the thread that was to run the job broke ({type(error).__name__})"
                self._ended(holding, self._execution.build_crash_outcome(holding, how))
            raise
        finally:
            if holding is not None:
                self._stuck.pop(holding, None)
            bench.close()

    def _next(self, post: Post) -> Holding | None:
        """Return the next job once there is one, None at the stop; `post` is busy from before the job waits no more."""
        while not self._stopping:
            post.busy = True
            if not len(self._coroutines) or self._busy <= self._size:  # else they have all the slots
                try:
                    return self._waiting.popleft()
                except IndexError:
                    pass
            post.busy = False
            if not self._waiting or self._busy >= self._size:  # else one has come in between
                post.calls.get()
                post.is_called = False
        return None

    def _coroutine_over(self, holding: Holding, ending: Ending | None, *, is_followed: bool = True) -> None:
        self._ended(holding, ending)
        try:
            following = self._waiting[0]
        except IndexError:
            return
        if not (is_followed and self._execution.is_known_as_async(following)):
            self._call(1)
            return
        self._coroutines.reserve()  # before it waits no more: it counts all the while
        try:
            if self._busy > self._size:
                raise ValueError("a thread has taken the slot")
            self._waiting.remove(following)
        except ValueError:  # or the job, which is then that thread's alone
            self._coroutines.release()
            if self._left():  # a thread that has looked meanwhile saw no slot
                self._call(1)
        else:
            self._coroutines.add(following, is_reserved=True)
            self._coroutines.start(following)  # without a thread in between

    def _run_on(self, bench: Bench, post: Post, holding: Holding) -> bool:
        """Run a job on this thread; False if it was given up, and with it the thread."""
        ending, seconds = bench.run(holding)
        with post.lock:
            post.holding = None  # from here on there is nothing to interrupt
            is_given_up = holding.fate.abandoned
        if is_given_up:
            return False
        post.ran += 1
        post.seconds += seconds
        post.busy = False
        self._ended(holding, ending)
        if bench.flaw is not None:
            raise bench.flaw
        return True


class Post:
    """What one thread is at. Written by that thread alone, so that no lock stands between the jobs of two threads.

    A lock that every job takes would be held by a thread that waits for the interpreter, again and again.
    `lock` is for `abandon` only. `calls` ends its wait for a job, `is_called` is set from then until it has woken.
    """

    __slots__ = ("busy", "calls", "holding", "is_called", "lock", "number", "ran", "seconds", "thread")

    def __init__(self, number: int, serve: Callable[[Post], None], guard: Guard) -> None:
        self.number = number
        self.lock = threading.Lock()
        self.busy = False
        self.calls: SimpleQueue[None] = SimpleQueue()
        self.is_called = False
        self.holding: Holding | None = None
        self.ran = 0
        self.seconds = 0.0
        body = partial(serve, self)
        self.thread = threading.Thread(
            target=guard, args=("job", body), name=f"pgqueue-job-{number}", daemon=True
        )


class Usher:
    """A thread that looks only while jobs wait and others could take them.

    `ended` returns how many jobs have ended, `left` how many wait that an idle thread could take, `call` wakes threads
    for so many jobs.
    """

    def __init__(
        self, *, ended: Callable[[], int], left: Callable[[], int], call: Callable[[int], object]
    ) -> None:
        self._ended = ended
        self._left = left
        self._call = call
        self._asked = threading.Event()
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="pgqueue-usher", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def look(self) -> None:
        """Look after the jobs that wait now."""
        if not self._asked.is_set():
            self._asked.set()

    def stop(self) -> None:
        """Let the thread end."""
        self._stopping.set()
        self._asked.set()

    def _run(self) -> None:
        while self._asked.wait() and not self._stopping.is_set():
            before = self._ended()
            self._stopping.wait(LOOK_SECONDS)
            left = self._left()
            if not left:
                self._asked.clear()
                left = self._left()  # whoever came in between found it set
            if left and self._ended() == before:
                self._call(left)
            elif left:
                self._asked.set()
