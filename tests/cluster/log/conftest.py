"""A fixture that creates logs on simulated disks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.log_model import LogHarness


@pytest.fixture
def make_bench() -> Iterator[Callable[..., LogHarness]]:
    benches: list[LogHarness] = []

    def make(seed: int = 0, **options: Any) -> LogHarness:
        benches.append(LogHarness(seed, **options))
        return benches[-1]

    yield make
    for bench in benches:
        bench.close()
