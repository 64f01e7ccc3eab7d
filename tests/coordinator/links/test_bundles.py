"""The requests of several comparisons are packed greedily into bundles of the preferred size."""

from functools import partial
from random import Random
from types import SimpleNamespace

import pytest

from iotdb_cluster.coordinator.links.bundles import Bundler
from iotdb_cluster.links import messages
from tests.support.stub_nodes import simulate


@pytest.mark.parametrize("preferred_bytes", [1, 4, 7, 100])
def test_each_bundle_has_as_many_requests_as_fit(preferred_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "encode", bytes)  # a request is a number, which is also its size
    sizes = Random(preferred_bytes).choices(range(1, 6), k=12)
    sent, responses = [], []

    async def send(requests: list[int]) -> list[int]:
        sent.append(requests)
        return [-size for size in requests]

    async def step(bundler: Bundler, size: int) -> None:
        responses.append(await bundler.request(size))

    async def main() -> None:
        bundler = Bundler(SimpleNamespace(preferred_bytes=preferred_bytes), send)
        await bundler.run(partial(step, bundler, size) for size in sizes)

    simulate(main())
    expected = [sizes[:1]]
    for size in sizes[1:]:
        if sum(expected[-1]) + size > preferred_bytes:
            expected.append([])
        expected[-1].append(size)
    assert sent == expected
    assert responses == [(-size, size) for size in sizes]
