"""A history returns each shard as it was at a log index, or nothing."""

import pytest

from iotdb_cluster.storage import shard_history
from iotdb_cluster.storage.read.point_count import count_points
from iotdb_cluster.storage.shard_history import ShardHistory
from tests.storage.scripted_store import SHARDS, ScriptedStore

SHARD = SHARDS[0]


@pytest.mark.parametrize(("states_max", "unknown"), [(100, []), (2, [5, 6, 7, 8, 9, 10])])
def test_past_states_outlast_flushes_and_merges(
    states_max: int, unknown: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shard_history, "STATES_MAX", states_max)
    script = ScriptedStore()
    script.run("write")
    expected = {script.index: len(script.points[SHARD])}
    with ShardHistory(script.store, [SHARD]) as history:
        for step in ("write", "flush", "delete", "write", "flush", "merge", "collect", "write", "delete", "check"):
            script.run(step)
            expected[script.index] = len(script.points[SHARD])
        readers = {index: history.reader_at(SHARD, index) for index in expected}
        counts = {index: None if reader is None else count_points(reader) for index, reader in readers.items()}
    assert counts == expected | dict.fromkeys(unknown)
    assert script.store.idle


def test_changes_after_the_last_index_do_not_fill_a_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shard_history, "STATES_MAX", 3)
    script = ScriptedStore()
    script.run("write")
    with ShardHistory(script.store, SHARDS) as history:
        history.last_index = script.index
        script.run("write write write")
        assert not history.is_full
        assert [count_points(history.reader_at(shard, history.last_index)) for shard in SHARDS] == [3, 3]


def test_replaced_shard_has_no_history() -> None:
    script = ScriptedStore()
    script.run("write flush")
    with ShardHistory(script.store, SHARDS) as history:
        script.run("mark_corrupt salvage write")
        assert [history.reader_at(shard, script.index) is None for shard in SHARDS] == [True, False]
