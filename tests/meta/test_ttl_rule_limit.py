"""An infinite TTL on a database needs two rules, so it is refused if only one more fits."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import TTL_RULES_MAX
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.levels import features_at
from tests.support.meta_model import apply


@pytest.mark.parametrize(("level", "added"), [(5, {"root.a": None}), (6, {})])
def test_refused_ttl_adds_no_rule_except_when_replaying_older_entries(
    monkeypatch: pytest.MonkeyPatch, level: int, added: dict[str, None]
) -> None:
    monkeypatch.setattr(MetaState, "features", features_at(level))
    state = MetaState()
    apply(state, commands.CreateDatabase("root.a"))
    rules = {f"root.a.d{number}": 1 for number in range(TTL_RULES_MAX - 1)}
    for path, ttl_ms in rules.items():
        apply(state, commands.SetPathTtl(path, ttl_ms))
    with pytest.raises(CallerError, match="UNSET TTL"):
        apply(state, commands.SetPathTtl("root.a", None))
    assert dict(state.ttl_rules) == rules | added
