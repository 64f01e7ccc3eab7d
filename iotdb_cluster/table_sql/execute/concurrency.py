"""Advances the reads of several scans side by side, so that their requests share round trips."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any, TypeVar

from iotdb_cluster.query.requests import Concurrent, Steps

T = TypeVar("T")
Q = TypeVar("Q")

CONCURRENT_SCANS_MAX = 16  # bounds the responses that arrive before their memory is reserved


def interleave(
    generators: Sequence[Generator[Q, Any, T]], combine: Callable[[list[Q]], Q]
) -> Generator[Q, Any, list[T]]:
    """Run generators and return their results. `combine` makes one request whose response is a list of theirs."""
    if len(generators) == 1:
        return [(yield from generators[0])]
    results: dict[int, T] = {}
    for first in range(0, len(generators), CONCURRENT_SCANS_MAX):
        responses: dict[int, Any] = dict.fromkeys(range(len(generators))[first : first + CONCURRENT_SCANS_MAX])
        while responses:
            requests: dict[int, Q] = {}
            for index in list(responses):
                try:
                    requests[index] = generators[index].send(responses.pop(index))
                except StopIteration as stop:
                    results[index] = stop.value
            if requests:
                responses = dict(zip(requests, (yield combine(list(requests.values()))), strict=True))
    return [results[index] for index in range(len(generators))]


def concurrently(reads: Sequence[Steps[T]]) -> Steps[list[T]]:
    """Run independent reads at the same time, and return their results."""
    return interleave(reads, Concurrent)
