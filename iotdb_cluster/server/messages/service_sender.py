"""Runs each call of smtplib and Apprise on a daemon thread of its own, because such a call cannot be interrupted."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from iotdb_cluster.runtime.messengers import DeliveryError, Destination, FailureKind, Message
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.server.messages import apprise_calls, mail
from iotdb_cluster.server.messages.failures import exception_failure, timeout_failure
from iotdb_cluster.server.messages.services import allowed_service

# Each socket has its own limit. Apprise also waits for rate limits, and a message that is given up meanwhile and then
# sent again would arrive twice.
SERVICE_SEND_S_MAX = 300.0
THREADS_MAX = 128
THREADS_PER_URL_MAX = 8  # so that a receiver that never ends its responses cannot take the threads of the others


class _Call[T](threading.Thread):
    """One blocking call for a receiver. It runs to its end even if its caller no longer waits."""

    value: T

    def __init__(self, url: str, work: Callable[[], T]) -> None:
        super().__init__(name="message", daemon=True)
        self.url = url
        self.ended = asyncio.Event()
        self.failure: DeliveryError | None = None  # a new one: a traceback would carry secrets and the plugin along
        self._work = work
        self._loop = asyncio.get_running_loop()

    def run(self) -> None:
        try:
            self.value = self._work()
        except DeliveryError as error:
            self.failure = _with_accepted(error, error.accepted)
        except ImportError as error:
            text = f"the package {error.name} cannot be imported: install requirements/server.lock again"
            self.failure = DeliveryError(text, FailureKind.LASTING)
        except Exception as error:  # a library may raise anything on an unusual URL or response
            failure = exception_failure(error)
            reason = failure.reason if failure else "check the URL, and that it leads to that kind of service"
            self.failure = DeliveryError(f"sending failed with {type(error).__name__}: {reason}")
        with suppress(RuntimeError):  # the loop is closed, so no caller is waiting
            self._loop.call_soon_threadsafe(self.ended.set)


def _with_accepted(error: DeliveryError, accepted: frozenset[str]) -> DeliveryError:
    return DeliveryError(str(error), error.kind, retry_after_ms=error.retry_after_ms, accepted=accepted)


def _is_mail(url: str) -> bool:
    return url.partition("://")[0].lower() in mail.SCHEMES


class ServiceSender:
    """The sender of titles and texts to email, chat, SMS and paging services."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._calls: list[_Call[Any]] = []

    async def check(self, url: str) -> Destination:
        if _is_mail(url):
            return mail.describe(url)
        return await self._run(url, partial(apprise_calls.describe, allowed_service(url), url))

    async def send(self, url: str, message: Message, recipients: Sequence[str] | None) -> None:
        if _is_mail(url):
            await self._run(url, partial(mail.deliver, url, message, recipients))
            return
        recipients = (await self.check(url)).recipients if recipients is None else recipients
        errors = {}
        for recipient in recipients:
            try:
                await self._run(url, partial(apprise_calls.deliver, allowed_service(url), url, message, recipient))
            except DeliveryError as error:
                errors[recipient] = error
        if errors:
            first = max(errors.values(), key=lambda error: (error.retry_after_ms, error.kind is FailureKind.PASSING))
            raise _with_accepted(first, frozenset(recipients).difference(errors))

    async def _run[T](self, url: str, work: Callable[[], T]) -> T:
        receiver = f"{url.partition('://')[0].lower()}://"
        self._calls = [other for other in self._calls if not other.ended.is_set()]
        if sum(other.url == url for other in self._calls) >= THREADS_PER_URL_MAX:
            text = f"{THREADS_PER_URL_MAX} earlier messages still wait for its response: check the receiver"
            raise DeliveryError(f"cannot send to {receiver}: {text}")
        if len(self._calls) >= THREADS_MAX:
            raise DeliveryError(f"{THREADS_MAX} other messages still wait for a response: check the other receivers")

        call = _Call(url, work)
        try:
            call.start()
        except RuntimeError:
            raise DeliveryError("the node cannot start a thread: raise its limit on processes") from None
        self._calls.append(call)
        if not await completes_within(call.ended.wait(), self._timeout_s * 1000):
            raise DeliveryError(f"cannot send to {receiver}: {timeout_failure(self._timeout_s).reason}")
        if call.failure is not None:
            raise call.failure
        return call.value
