"""Lets the comparisons of several tables share their round trips."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

from iotdb_cluster.links import messages
from iotdb_cluster.links.messages import BUNDLED_REQUESTS_MAX, Compare, Repair, Response
from iotdb_cluster.links.request_sizes import RequestSizes
from iotdb_cluster.runtime.channels import RequestTooLarge
from iotdb_cluster.runtime.tasks import cancel_and_wait

type Step = Callable[[], Coroutine[Any, Any, object]]


class _UnsentRequest(NamedTuple):
    request: Compare | Repair
    size: int
    response: asyncio.Future[Response]


class Bundler:
    """Runs steps one at a time, each until it needs a response, and then sends their requests together.

    `send` returns the responses to one or more of the first requests that it is given.
    """

    def __init__(
        self, sizes: RequestSizes, send: Callable[[Sequence[Compare | Repair]], Awaitable[Sequence[Response]]]
    ) -> None:
        self._sizes = sizes
        self._send = send
        self._waiting: dict[asyncio.Task[object], _UnsentRequest] = {}
        # The running step passes its next request to `run` through this future.
        self._next_request: asyncio.Future[_UnsentRequest] = asyncio.get_running_loop().create_future()

    async def run(self, steps: Iterable[Step]) -> bool:
        """Run steps of different tables to their end. Return False if there were none."""
        tasks = []
        try:
            for step in steps:
                tasks.append(asyncio.create_task(step()))
                await self._advance(tasks[-1])
            while self._waiting:
                await self._send_first(self._fitting_count())
        finally:
            self._waiting = {}
            await cancel_and_wait(*tasks)
        return bool(tasks)

    async def request(self, request: Compare | Repair) -> tuple[Response, int]:
        """Return the response to a request of the running step, and the request's size."""
        unsent = _UnsentRequest(request, len(messages.encode(request)), asyncio.get_running_loop().create_future())
        self._next_request.set_result(unsent)
        return await unsent.response, unsent.size

    async def _advance(self, task: asyncio.Task[object]) -> None:
        """Wait until a step has ended or made a request."""
        self._next_request = asyncio.get_running_loop().create_future()
        events: list[asyncio.Future[Any]] = [task, self._next_request]
        await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        else:
            self._waiting[task] = self._next_request.result()

    def _fitting_count(self) -> int:
        totals = accumulate(unsent.size for unsent in self._waiting.values())
        return min(max(1, sum(total <= self._sizes.preferred_bytes for total in totals)), BUNDLED_REQUESTS_MAX)

    async def _send_first(self, count: int) -> None:
        tasks = list(self._waiting)[:count]
        try:
            responses = await self._send([self._waiting[task].request for task in tasks])
        except RequestTooLarge as error:
            if count > 1:
                await self._send_first(min(count // 2, self._fitting_count()))
            else:
                self._waiting.pop(tasks[0]).response.set_exception(error)
                await self._advance(tasks[0])
            return
        for task, response in zip(tasks, responses, strict=False):
            self._waiting.pop(task).response.set_result(response)
            await self._advance(task)
