"""The patterns by which expired points are deleted select exactly the devices that have that TTL."""

from __future__ import annotations

import itertools
import random
import re

import pytest

from iotdb_cluster.meta import TtlRules

NODES = ("a", "ab", '"a.b"', '"x\\".y"', "c+")
DEVICES = [".".join(("root.db", *nodes)) for depth in range(4) for nodes in itertools.product(NODES, repeat=depth)]


def nearest_ttl(rules: dict[str, int | None], own: int | None, device: str) -> int | None:
    """Return a device's expected TTL: that of its own rule, or else of the longest matching `**` rule."""
    all_rules = {**({} if own is None else {"root.db": own, "root.db.**": own}), **rules}
    if device in all_rules:
        return all_rules[device]
    above = [rule for rule in all_rules if rule.endswith(".**") and device.startswith(rule[:-2])]
    return all_rules[max(above, key=len)] if above else None


@pytest.mark.parametrize("seed", range(30))
def test_expiry_patterns_assign_each_device_its_most_specific_ttl(seed: int) -> None:
    rng = random.Random(seed)
    paths = ["root.**", "root.dbx.**", *DEVICES[:40], *(f"{device}.**" for device in DEVICES[:40])]
    rules = {path: rng.choice((None, 1, 2, 3)) for path in rng.sample(paths, rng.choice((1, 8, 30, 80)))}
    own = rng.choice((None, 2, 7))
    patterns = TtlRules.load(rules.items()).patterns("root.db", own)
    for device in DEVICES:
        expected = nearest_ttl(rules, own, device)
        for measurement in ("a", '"a.b"'):
            matching = [ttl for ttl, pattern in patterns.items() if re.fullmatch(pattern, f"{device}.{measurement}")]
            assert matching == ([] if expected is None else [expected]), (device, measurement)
