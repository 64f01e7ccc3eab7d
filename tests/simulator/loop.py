"""An event loop with virtual time: when nothing is ready, the clock jumps to the next timer."""

from __future__ import annotations

import asyncio
import contextvars
from collections import deque
from collections.abc import AsyncGenerator, Callable, Coroutine
from heapq import heappop, heappush
from itertools import count
from typing import Any, Final

RESOLUTION_S: Final = 1e-9  # timers closer together than this are due at the same time


class SimulationDeadlock(Exception):
    """Nothing is ready and no timer is set, so nothing can ever happen again."""


class NodeRun:
    """One run of a node, from a start to a crash. Its callbacks and tasks carry it in their context.

    While it is paused, its callbacks are held back, as if the process were stopped. On a slow CPU, they are held back
    after each turn for `callback_s` per callback that ran in it.
    """

    __slots__ = (
        "alive",
        "busy_until",
        "callback_s",
        "held",
        "inspect",
        "last_turn",
        "name",
        "number",
        "paused",
        "tasks",
    )

    def __init__(self, name: str, number: int) -> None:
        self.name = name
        self.number = number
        self.alive = True
        self.paused = False
        self.callback_s = 0.0
        self.busy_until = 0.0
        self.last_turn = 0  # the last turn in which it ran on a slow CPU
        self.inspect: Callable[[Any], None] | None = None  # checks the node's invariants, given its disk
        self.held: list[_Handle] = []
        self.tasks: dict[asyncio.Future[Any], None] = {}  # in order of creation

    def __repr__(self) -> str:
        return f"{self.name}#{self.number}"


NODE_RUN: contextvars.ContextVar[NodeRun | None] = contextvars.ContextVar("NODE_RUN", default=None)


class _Selector:
    """A replacement for the operating system's selector that never blocks."""

    def select(self, timeout: float | None) -> list[Any]:  # noqa: ARG002
        return []


class _Handle(asyncio.TimerHandle):
    """A scheduled callback and the node run that owns it.

    Every step of a run creates one, so this omits what asyncio's handles do for its debug mode.
    """

    __slots__ = ("run",)
    _repr = _source_traceback = None

    def __init__(
        self, when: float, callback: Callable[..., Any], args: tuple[Any, ...], context: contextvars.Context | None
    ) -> None:
        self._when = when
        self._callback: Any = callback
        self._args: Any = args
        self._context = context = contextvars.copy_context() if context is None else context
        self.run = run = context.get(NODE_RUN)
        self._cancelled = False
        if run is not None and not run.alive:
            self.cancel()

    def cancel(self) -> None:
        self._cancelled = True
        self._callback = self._args = None

    def __repr__(self) -> str:
        return f"<callback {self._callback!r} of {self.run}>"


class _Task(asyncio.Task[Any]):
    """A task whose hash is a serial number, so that the order of a set of tasks does not depend on their addresses."""

    __slots__ = ("_number",)

    def __init__(self, number: int, coroutine: Coroutine[Any, Any, Any], **options: Any) -> None:
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop whose time is virtual seconds from 0. It drops the callbacks and tasks of crashed node runs.

    `executor_delay` gives the seconds until a function that was handed to an executor runs (inline, in the loop).

    Loop turns are much of a simulation's cost, so they are implemented here: timers are tuples in a heap, and those
    with equal times fire in order of creation.
    """

    _selector: _Selector

    def __init__(self, executor_delay: Callable[[], float] = lambda: 0.001) -> None:
        super().__init__()
        self._selector = _Selector()
        self._now = 0.0
        self._turn: Callable[[], None] | None = None
        self._turns = 0
        self._ready: deque[_Handle] = deque()
        self._timers: list[tuple[float, int, _Handle]] = []
        self._timer_numbers = count()
        self._task_numbers = count()
        self._executor_delay = executor_delay
        self.set_task_factory(self._make_task)

    def time(self) -> float:
        return self._now

    def set_turn(self, turn: Callable[[], None] | None) -> None:
        """Set a function to call before every turn of the loop."""
        self._turn = turn

    def _run_once(self) -> None:
        """Run one turn: if nothing is ready, advance the clock to the next timer; then run all ready callbacks."""
        if self._turn is not None:
            self._turn()
        ready, timers = self._ready, self._timers
        while timers and timers[0][2]._cancelled:
            heappop(timers)
        if not ready and not self._stopping:  # type: ignore[attr-defined]
            if not timers:
                raise SimulationDeadlock(f"no events remain after {self._now:.6f} s")
            self._now = max(self._now, timers[0][0])
        due = self._now + RESOLUTION_S
        while timers and timers[0][0] < due:
            ready.append(heappop(timers)[2])
        self._turns += 1
        for _ in range(len(ready)):
            handle = ready.popleft()
            if handle._cancelled:
                continue
            run = handle.run
            if run is not None and (run.paused or (run.callback_s and not self._try_use_cpu(run))):
                run.held.append(handle)
                continue
            try:
                handle._context.run(handle._callback, *handle._args)
            except SystemExit, KeyboardInterrupt:
                raise
            except BaseException as error:
                self.call_exception_handler({"message": f"{handle!r} failed", "exception": error, "handle": handle})

    def _try_use_cpu(self, run: NodeRun) -> bool:
        """Charge one callback to a slow CPU, or return False if it is still busy with those of an earlier turn."""
        if run.held:
            return False
        if run.last_turn != self._turns:
            if self._now + RESOLUTION_S < run.busy_until:
                self.call_at(run.busy_until, self._release, run, context=contextvars.Context())
                return False
            run.last_turn = self._turns
            run.busy_until = self._now
        run.busy_until += run.callback_s
        return True

    def _release(self, run: NodeRun) -> None:
        """Schedule a run's held callbacks before its newer ones, unless it is paused."""
        if not run.paused:
            self._ready.extendleft(reversed(run.held))
            run.held.clear()

    def set_callback_time(self, run: NodeRun, callback_s: float) -> None:
        """Set the virtual time that each callback of a node run takes."""
        run.callback_s = callback_s
        self._release(run)

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]  # noqa: ARG002
        return self.run_later(func, *args, before=self._executor_delay(), after=0.0)

    def run_later(
        self,
        work: Callable[..., Any],
        *args: Any,
        before: float,
        after: float,
        schedule: Callable[[float, Callable[[], None]], object] | None = None,
    ) -> asyncio.Future[Any]:
        """Run `work` in `before` seconds, even if cancelled, and complete the returned future `after` seconds later.

        `schedule` replaces `call_later` for the start of the work.
        """
        future: asyncio.Future[Any] = self.create_future()

        def deliver(result: Any, error: BaseException | None) -> None:
            if future.done():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(result)

        def run() -> None:
            result: Any = None
            error: BaseException | None = None
            try:
                result = work(*args)
            except BaseException as exception:
                error = exception
            self.call_later(after, deliver, result, error)

        (schedule or self.call_later)(before, run)
        return future

    def call_soon(self, callback: Callable[..., Any], *args: Any, context: Any = None) -> asyncio.Handle:  # type: ignore[override]
        handle = _Handle(self._now, callback, args, context)
        if not handle._cancelled:
            self._ready.append(handle)
        return handle

    call_soon_threadsafe = call_soon  # type: ignore[assignment]

    def _asyncgen_finalizer_hook(self, generator: AsyncGenerator[Any, Any]) -> None:
        """Close an abandoned generator, unless a crash drops the callback. That must not leave an unused awaitable."""
        self._asyncgens.discard(generator)  # type: ignore[attr-defined]
        if not self.is_closed():
            self.call_soon(lambda: self.create_task(generator.aclose()))

    def call_at(  # type: ignore[override]
        self, when: float, callback: Callable[..., Any], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        handle = _Handle(when, callback, args, context)
        if not handle._cancelled:
            heappush(self._timers, (when, next(self._timer_numbers), handle))
        return handle

    def call_later(  # type: ignore[override]
        self, delay: float, callback: Callable[..., Any], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        when = self._now + delay
        handle = _Handle(when, callback, args, context)
        if not handle._cancelled:
            heappush(self._timers, (when, next(self._timer_numbers), handle))
        return handle

    def resume(self, run: NodeRun) -> None:
        """Resume a paused node run, scheduling its held callbacks in the order in which they became due."""
        run.paused = False
        self._ready.extend(run.held)
        run.held.clear()

    def terminate_run(self, run: NodeRun) -> None:
        """Cancel all current and future callbacks of a node run."""
        run.alive = False
        run.held.clear()
        for handle in [*self._ready, *(timer for _, _, timer in self._timers)]:
            if handle.run is run:
                handle.cancel()

    def _make_task(
        self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, Any], **options: Any
    ) -> asyncio.Task[Any]:
        task = _Task(next(self._task_numbers), coroutine, loop=loop, **options)
        context = options.get("context")
        run = NODE_RUN.get() if context is None else context.get(NODE_RUN)
        if run is not None:
            run.tasks[task] = None
            task.add_done_callback(lambda done: run.tasks.pop(done, None))
        return task

    def _process_events(self, event_list: Any) -> None:
        """Do nothing: the network is in memory, so there are no I/O events."""

    def _write_to_self(self) -> None:
        """Do nothing: with one thread, the loop never needs waking."""
