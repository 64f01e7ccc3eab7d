"""Cutoffs agree with a search over all devices."""

import random
from itertools import product

from iotdb_cluster.common.cutoffs import Cutoffs, TagPath

DEVICES = list(product(("a", "b", None, "unlisted"), repeat=3))


def test_groups_get_the_latest_cutoff_of_their_devices() -> None:
    rng = random.Random(1)

    def draw() -> dict[TagPath, int]:
        return {tuple(rng.choices(("a", "b", None), k=length)): rng.randrange(6) for length in (0, 1, 1, 2, 2, 3)}

    def lookup(times: dict[TagPath, int], device: TagPath) -> int:
        return times[max((path for path in times if device[: len(path)] == path), key=len)]

    for _ in range(100):
        left, right, positions = draw(), draw(), sorted(rng.sample(range(3), rng.randrange(4)))
        latest: dict[TagPath, int] = {}
        for device in DEVICES:
            group = tuple(device[position] for position in positions)
            latest[group] = max(latest.get(group, 0), lookup(left, device), lookup(right, device))
        actual = (Cutoffs(left) | Cutoffs(right)).of_groups(positions, latest)
        if positions == list(range(len(positions))):
            assert actual == list(latest.values())
        else:  # a path that a longer one overrides for this group still counts
            assert all(time >= expected for time, expected in zip(actual, latest.values(), strict=True))
        is_covered = all(lookup(left, device) >= lookup(right, device) for device in DEVICES)
        assert Cutoffs(left).covers(Cutoffs(right)) == is_covered
