"""TTL rules on paths: precedence, limits, commands and snapshots."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import TTL_RULES_MAX
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.ttls import TtlRules
from tests.support.meta_model import apply

DEVICES = ["root.a", "root.a.b", "root.a.b.c", "root.a.d", 'root.a."x.y".z']
PATHS = st.sampled_from([*DEVICES, "root.**", "root.a.**", "root.a.b.**", 'root.a."x.y".**'])
TTLS = st.none() | st.integers(0, 9)


def nearest(rules: dict[str, int | None], device: str, own: int | None) -> int | None:
    """Return the TTL of the most specific rule that covers a device."""
    all_rules = ({"root.a": own, "root.a.**": own} if own is not None else {}) | rules
    fits = {
        path: ttl
        for path, ttl in all_rules.items()
        if path == device or (path.endswith(".**") and device.startswith(path[:-2]))
    }
    return fits[max(fits, key=lambda path: (path == device, len(path)))] if fits else None


@given(st.dictionaries(PATHS, TTLS), TTLS)
def test_most_specific_ttl_rule_applies_to_a_device(rules: dict[str, int | None], own: int | None) -> None:
    ttl_rules = TtlRules()
    for path, ttl in rules.items():
        ttl_rules.set(path, ttl)
    of_devices = [ttl_rules.of(device, "root.a", own) for device in DEVICES]
    assert of_devices == [nearest(rules, device, own) for device in DEVICES]
    longest = ttl_rules.longest("root.a", own)
    assert longest is None or all(ttl is not None and ttl <= longest for ttl in of_devices)
    assert TtlRules.load(ttl_rules.dump()).dump() == ttl_rules.dump()


def test_number_of_ttl_rules_is_limited() -> None:
    rules = TtlRules()
    for number in range(TTL_RULES_MAX):
        rules.set(f"root.a.{number}", 1)
    rules.set("root.a.0", 2)
    with pytest.raises(CallerError, match="UNSET TTL"):
        rules.set("root.a.more", 1)


def test_database_ttl_and_path_rules_for_that_database_replace_each_other() -> None:
    state = MetaState()
    apply(state, commands.CreateDatabase("root.a"))
    before = state.dump()
    apply(state, commands.SetPathTtl("root.a", 5))
    assert (state.databases()[0].ttl_ms, list(state.ttl_rules)) == (5, [])
    apply(state, commands.SetPathTtl("root.a", None))
    assert (state.databases()[0].ttl_ms, list(state.ttl_rules)) == (None, [("root.a", None), ("root.a.**", None)])
    apply(state, commands.SetPathTtl("root.a.d", 7))
    apply(state, commands.SetTtl("root", 6))  # by a client of 0.12
    assert (state.databases()[0].ttl_ms, list(state.ttl_rules)) == (6, [("root.a.d", 7)])
    assert MetaState.load(state.dump()).dump() == state.dump() != before
    apply(state, commands.UnsetPathTtl("root.a"))
    apply(state, commands.UnsetPathTtl("root.a.d"))
    assert not state.ttl_rules
    assert b'"ttls"' not in state.dump()  # as earlier releases write it
    with pytest.raises(CallerError, match="Not TTL rule"):
        apply(state, commands.UnsetPathTtl("root.a"))
