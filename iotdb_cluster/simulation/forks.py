"""Runs many continuations of one simulation by forking the process; each child returns its result through a pipe."""

from __future__ import annotations

import asyncio
import gc
import os
import selectors
import signal
from collections.abc import Callable
from typing import Any

READ_BYTES = 1 << 16


class Forks:
    """A pool of forked children: at most `jobs` run at once, each for at most `limit_s` seconds.

    `on_exit(key, result, wait status)` is called for each child that has ended. The result is empty if it sent none.
    """

    def __init__(self, jobs: int, limit_s: int, told: Callable[[Any, bytes, int], None]) -> None:
        self._jobs = jobs
        self._limit_s = limit_s
        self._told = told
        self._ends = selectors.DefaultSelector()
        self._answer_to = -1

    @property
    def is_child(self) -> bool:
        return self._answer_to >= 0

    def fork(self, key: Any) -> bool:
        """Fork, after waiting for a free job. Return True in the child, which must end with `exit_with_result`."""
        while len(self._ends.get_map()) >= self._jobs:
            self._reap()
        loop = asyncio.events._get_running_loop()
        gc.freeze()  # so that garbage collection in a child does not copy the shared pages
        reading, writing = os.pipe()
        pid = os.fork()
        if pid:
            os.close(writing)
            self._ends.register(reading, selectors.EVENT_READ, (pid, key, bytearray()))
            return False
        signal.alarm(self._limit_s)
        asyncio.events._set_running_loop(loop)  # asyncio resets it in a new process
        self._answer_to = writing
        return True

    def answer(self, answer: bytes) -> None:
        """Send the result to the parent and exit this child at once, without closing or flushing anything."""
        while answer:
            answer = answer[os.write(self._answer_to, answer) :]
        os._exit(0)

    def _reap(self) -> None:
        for found, _ in self._ends.select():
            pid, key, answer = found.data
            data = os.read(found.fd, READ_BYTES)
            if data:
                answer += data
                continue
            self._ends.unregister(found.fd)
            os.close(found.fd)
            _, status = os.waitpid(pid, 0)
            self._told(key, bytes(answer), status)

    def wait(self) -> None:
        """Wait until every child has ended."""
        while self._ends.get_map():
            self._reap()
