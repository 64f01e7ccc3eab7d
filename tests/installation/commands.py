"""Runs `iotdb sql` and `iotdb import` on the network of a world, which can be simulated.

A command blocks, so it gets a thread. That thread and the event loop take turns, which keeps a run repeatable.
"""

from __future__ import annotations

import asyncio
import io
from collections.abc import Awaitable, Callable
from concurrent.futures import Future
from contextlib import redirect_stderr, redirect_stdout
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any
from unittest.mock import patch

import click

from iotdb_cluster.runtime import sockets
from iotdb_cluster.server.exit_codes import CommandFailed
from tests.installation.wire import TIMEOUT_S, Login, Receiver

Call = Callable[[], Awaitable[Any]]


class _BlockingSocket:
    """The part of a socket that the commands use. `on_loop` executes a call on the event loop, and waits for it."""

    def __init__(self, login: Login, on_loop: Callable[[Call], Any], host: str, port: int, timeout_s: float) -> None:
        async def connect() -> None:
            self._reader = asyncio.StreamReader()
            receiver = partial(Receiver, self._reader)
            self._transport, _ = await login.world.network.connect(host, port, receiver, timeout_s * 1000)

        self._on_loop = on_loop
        self._is_closed = False
        on_loop(connect)

    def sendall(self, data: bytes) -> None:
        async def write() -> None:
            if self._transport.is_closing():
                raise BrokenPipeError("the connection has ended")
            self._transport.write(data)

        self._on_loop(write)

    def recv(self, count: int) -> bytes:
        return self._on_loop(partial(self._reader.read, count))

    def close(self) -> None:
        async def close() -> None:
            self._transport.close()

        self._is_closed = True
        self._on_loop(close)

    def fileno(self) -> int:
        return -1 if self._is_closed else 0

    def gettimeout(self) -> float:
        return TIMEOUT_S

    def settimeout(self, _: float | None) -> None:
        """Keep the timeout of all other clients."""

    def setsockopt(self, *_: int) -> None:
        """Keep the options of the world's connections."""


def _exit_code(command: click.Command, arguments: list[str]) -> int:
    try:
        return command.main(arguments, standalone_mode=False)
    except SystemExit as end:
        return end.code
    except CommandFailed as error:
        print(error.message)
        return error.code


async def run_command(login: Login, command: click.Command, *arguments: str) -> tuple[int, str]:
    """Run a command with the options of a login, and return its exit code and all its output."""
    host, port = login.address
    options = ["-h", host, "-p", str(port), "-u", login.user, f"--password={login.password}", "--zone=UTC"]
    calls = SimpleQueue[tuple[Call, Future] | None]()
    output = io.StringIO()
    exit_code = Future[int]()

    def on_loop(call: Call) -> Any:
        calls.put((call, result := Future()))
        return result.result()

    def take_turn(resume: Callable[[], object]) -> tuple[Call, Future] | None:
        """Let the command continue until its next call, or its end."""
        connect = partial(_BlockingSocket, login, on_loop)
        with patch.object(sockets, "connect", connect), redirect_stdout(output), redirect_stderr(output):
            resume()
            return calls.get()

    def run() -> None:
        try:
            exit_code.set_result(_exit_code(command, [*options, *arguments]))
        except BaseException as error:
            exit_code.set_exception(error)
        finally:
            calls.put(None)

    # A failed simulation abandons its tasks. A thread that still waits for one must not keep the process from ending.
    waiting = take_turn(Thread(target=run, daemon=True).start)
    try:
        while waiting:
            call, result = waiting
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    resume = partial(result.set_result, await call())
            except OSError as error:
                resume = partial(result.set_exception, error)
            waiting = take_turn(resume)
    finally:
        while waiting:  # the task was cancelled
            waiting = take_turn(partial(waiting[1].set_exception, ConnectionAbortedError()))
    return exit_code.result(), output.getvalue()
