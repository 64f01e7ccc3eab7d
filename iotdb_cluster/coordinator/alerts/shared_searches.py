"""Lets the alerts of one source search its new rows together. Most of the cost of a search is for its devices."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.tasks import completes_within

if TYPE_CHECKING:
    from iotdb_cluster.coordinator.alerts.dated_attributes import DatedAttributes

logger = logging.getLogger(__name__)

GATHERING_MS = 1_000  # for which a search waits for the rounds that have begun
TESTS_MAX = tunable(32, tests=(2,))  # of one query


class SearchRequest(NamedTuple):
    """A request for the devices with a row in [low, high] that passes a `test`. It may get others too."""

    test: str
    low: int
    high: int
    dates: DatedAttributes | None = None  # if the test has attributes with a history


type Search = Callable[[Sequence[SearchRequest], int, int], Awaitable[list[set[str]]]]
"""Returns the devices for each of some requests in a time range."""


@dataclass(slots=True, eq=False)
class Seat:
    """The place of one round in a shared search. It gets no `devices` if it must search alone."""

    request: SearchRequest | None = None
    devices: set[str] | None = None
    is_served: asyncio.Event = field(default_factory=asyncio.Event)


@dataclass(slots=True)
class _Gathering:
    """The rounds that are `expected`, and those that are `waiting`. The first of these runs the queries."""

    expected: set[Seat] = field(default_factory=set)
    waiting: list[Seat] = field(default_factory=list)
    is_complete: asyncio.Event = field(default_factory=asyncio.Event)


class SharedSearches:
    """The searches that are being gathered. Alerts with equal keys read the same rows, under the same names."""

    def __init__(self) -> None:
        self._gatherings: dict[Hashable, _Gathering] = {}

    @contextmanager
    def seat(self, key: Hashable) -> Iterator[Seat]:
        """Announce a round, for which a search waits until the end of the block or its own call of `search`."""
        seat = Seat()
        self._gatherings.setdefault(key, _Gathering()).expected.add(seat)
        try:
            yield seat
        finally:
            self._stop_expecting(key, seat)

    def _stop_expecting(self, key: Hashable, seat: Seat) -> None:
        if (gathering := self._gatherings.get(key)) is None:
            return
        gathering.expected.discard(seat)
        if not gathering.expected:
            gathering.is_complete.set()
            del self._gatherings[key]

    async def search(self, key: Hashable, seat: Seat, request: SearchRequest, run: Search) -> set[str] | None:
        """Return the devices of a request, or None if no other round shares it. The query starts after this call."""
        gathering, seat.request = self._gatherings[key], request
        gathering.waiting.append(seat)
        self._stop_expecting(key, seat)
        if seat is not gathering.waiting[0]:
            await seat.is_served.wait()
            return seat.devices

        seats = gathering.waiting
        try:
            try:
                await completes_within(gathering.is_complete.wait(), GATHERING_MS)
            finally:
                gathering.waiting = []  # a later round may have claimed rows that these queries miss
            for batch in _batches(seats):
                await _serve(batch, run)
        finally:
            for each in seats:
                each.is_served.set()
        return seat.devices


def _batches(seats: Sequence[Seat]) -> Iterator[dict[Seat, SearchRequest]]:
    """Yield the requests that share a query. No range is more than doubled, and equal sets give equal queries."""
    requests = {seat: seat.request for seat in seats if seat.request is not None}
    while requests:
        _, low, high, _ = max(requests.values(), key=lambda request: request.low)
        similar = [seat for seat, request in requests.items() if request.low >= low - (high - low)]
        similar.sort(key=lambda seat: requests[seat].test)
        for first in range(0, len(similar), TESTS_MAX):
            batch = {seat: requests.pop(seat) for seat in similar[first : first + TESTS_MAX]}
            if len(batch) > 1:
                yield batch


async def _serve(batch: dict[Seat, SearchRequest], run: Search) -> None:
    _, lows, highs, _ = zip(*batch.values(), strict=True)
    try:
        found = await run(list(batch.values()), min(lows), max(highs))
    except CallerError as error:  # each alert then searches alone, so an error affects only its own
        logger.debug("a shared search of alerts has failed: %s", error.message)
        return
    for seat, devices in zip(batch, found, strict=True):
        seat.devices = devices
