"""A fixture that creates logs on simulated disks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.log_model import Bench


@pytest.fixture
def make_bench() -> Iterator[Callable[..., Bench]]:
    benches: list[Bench] = []

    def make(seed: int = 0, **options: Any) -> Bench:
        benches.append(Bench(seed, **options))
        return benches[-1]

    yield make
    for bench in benches:
        bench.close()
