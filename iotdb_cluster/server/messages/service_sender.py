"""Runs each call of Apprise on a daemon thread of its own, because such a call cannot be interrupted."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Generic, TypeVar

from iotdb_cluster.runtime.messengers import DeliveryError, Message
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.server.messages.apprise_calls import deliver, describe
from iotdb_cluster.server.messages.failures import exception_reason, timeout_reason
from iotdb_cluster.server.messages.services import allowed_service

SERVICE_SEND_S_MAX = 30.0
THREADS_MAX = 128
THREADS_PER_URL_MAX = 8  # so that a receiver that never ends its responses cannot take the threads of the others

T = TypeVar("T")


class _Call(threading.Thread, Generic[T]):
    """One blocking call for a receiver. It runs to its end even if its caller no longer waits."""

    value: T

    def __init__(self, url: str, work: Callable[[], T]) -> None:
        super().__init__(name="message", daemon=True)
        self.url = url
        self.ended = asyncio.Event()
        self.failure: str | None = None  # only a text: an exception would carry secrets and the plugin to the loop
        self._work = work
        self._loop = asyncio.get_running_loop()

    def run(self) -> None:
        try:
            self.value = self._work()
        except DeliveryError as error:
            self.failure = str(error)
        except ImportError as error:
            self.failure = f"the package {error.name} cannot be imported: install requirements/server.lock again"
        except Exception as error:  # a plugin may raise anything on an unusual URL or response
            reason = exception_reason(error) or "check the URL, and that it leads to that kind of service"
            self.failure = f"Apprise failed with {type(error).__name__}: {reason}"
        with suppress(RuntimeError):  # the loop is closed, so no caller is waiting
            self._loop.call_soon_threadsafe(self.ended.set)


class ServiceSender:
    """The sender of titles and texts to email, chat, SMS and paging services."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._calls: list[_Call[str] | _Call[None]] = []

    async def check(self, url: str) -> str:
        call = _Call(url, partial(describe, allowed_service(url), url))
        await self._run(call)
        return call.value

    async def send(self, url: str, message: Message) -> None:
        await self._run(_Call(url, partial(deliver, allowed_service(url), url, message)))

    async def _run(self, call: _Call[str] | _Call[None]) -> None:
        receiver = f"{call.url.partition('://')[0].lower()}://"
        self._calls = [other for other in self._calls if not other.ended.is_set()]
        if sum(other.url == call.url for other in self._calls) >= THREADS_PER_URL_MAX:
            text = f"{THREADS_PER_URL_MAX} earlier messages still wait for its response: check the receiver"
            raise DeliveryError(f"cannot send to {receiver}: {text}")
        if len(self._calls) >= THREADS_MAX:
            raise DeliveryError(f"{THREADS_MAX} other messages still wait for a response: check the other receivers")

        try:
            call.start()
        except RuntimeError:
            raise DeliveryError("the node cannot start a thread: raise its limit on processes") from None
        self._calls.append(call)
        if not await completes_within(call.ended.wait(), self._timeout_s * 1000):
            raise DeliveryError(f"cannot send to {receiver}: {timeout_reason(self._timeout_s)}")
        if call.failure is not None:
            raise DeliveryError(call.failure)
