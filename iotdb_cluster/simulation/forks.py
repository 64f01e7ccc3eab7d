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


class ForkPool:
    """A pool of forked children: at most `jobs` run at once, each for at most `timeout_s` seconds.

    `on_exit(key, result, wait status)` is called for each child that has ended. The result is empty if it sent none.
    """

    def __init__(self, jobs: int, limit_s: int, on_exit: Callable[[Any, bytes, int], None]) -> None:
        self._jobs = jobs
        self._limit_s = limit_s
        self._on_exit = on_exit
        self._pipes = selectors.DefaultSelector()
        self._result_fd = -1

    @property
    def is_child(self) -> bool:
        return self._result_fd >= 0

    def fork(self, key: Any) -> bool:
        """Fork, after waiting for a free job. Return True in the child, which must end with `exit_with_result`."""
        while len(self._pipes.get_map()) >= self._jobs:
            self._reap()
        loop = asyncio.events._get_running_loop()
        gc.freeze()  # so that garbage collection in a child does not copy the shared pages
        read_fd, write_fd = os.pipe()
        pid = os.fork()
        if pid:
            os.close(write_fd)
            self._pipes.register(read_fd, selectors.EVENT_READ, (pid, key, bytearray()))
            return False
        signal.alarm(self._limit_s)
        asyncio.events._set_running_loop(loop)  # asyncio resets it in a new process
        self._result_fd = write_fd
        return True

    def exit_with_result(self, result: bytes) -> None:
        """Send the result to the parent and exit this child at once, without closing or flushing anything."""
        while result:
            result = result[os.write(self._result_fd, result) :]
        os._exit(0)

    def _reap(self) -> None:
        for pipe, _ in self._pipes.select():
            pid, key, result = pipe.data
            data = os.read(pipe.fd, READ_BYTES)
            if data:
                result += data
                continue
            self._pipes.unregister(pipe.fd)
            os.close(pipe.fd)
            _, status = os.waitpid(pid, 0)
            self._on_exit(key, bytes(result), status)

    def wait(self) -> None:
        """Wait until every child has ended."""
        while self._pipes.get_map():
            self._reap()
