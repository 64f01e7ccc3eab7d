"""Damaged, unfinished and long manifests, and damaged spills: a shard has all its points, or is reported as corrupt."""

from __future__ import annotations

import errno
from contextlib import closing

import pytest

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import read_file, replace_file
from iotdb_cluster.storage.disk import record_file
from iotdb_cluster.storage.disk.manifest import HEADER
from iotdb_cluster.storage.maintenance.salvage import plan_salvage
from iotdb_cluster.storage.shards.remains import OUTVOTED
from tests.storage.scripted_store import SHARDS, ScriptedStore

SHARD = SHARDS[0]
MANIFEST = "/s/1.0.1/manifest"


def store_after(steps: str) -> ScriptedStore:
    script = ScriptedStore()
    script.run(steps)
    return script


def test_damaged_last_edit_is_not_taken_for_a_torn_write() -> None:
    script = store_after("write flush write flush")
    offset = read_file(script.disk, MANIFEST).rindex(b"edit")
    script.disk.flip(MANIFEST, offset)
    with pytest.raises(CorruptData, match="is corrupt"):
        script.store.verify_manifest(SHARD)
    script.reopen()
    assert "a valid record follows" in script.store.corrupt[SHARD]
    script.disk.flip(MANIFEST, offset)
    script.run("reopen check")


@pytest.mark.parametrize("record", [b'{"kind":"other"}', b'{"kind":"state"}', b"[]", b"{"])
def test_unreadable_record_with_a_valid_checksum_keeps_the_files(record: bytes) -> None:
    script = store_after("write flush")
    intact = read_file(script.disk, MANIFEST)
    replace_file(script.disk, MANIFEST, record_file.checkpoint_file_bytes(HEADER, record))
    script.run("reopen collect")
    assert list(script.store.corrupt) == [SHARD]
    replace_file(script.disk, MANIFEST, intact)
    script.run("reopen check")


@pytest.mark.parametrize(("flush", "path"), [("flush", MANIFEST), ("flush_shared", "/s/shared/manifest")])
def test_torn_manifest_opens_on_a_full_disk(flush: str, path: str) -> None:
    script = store_after(f"write {flush} write {flush}")
    with closing(script.disk.open(path)) as file:
        file.truncate(file.size() - 3)
    script.disk.inject("write", error=errno.ENOSPC, times=100)
    script.run("restart check")
    script.disk.rules.clear()
    script.run(f"delete {flush} power_cut check")


def test_long_manifest_is_shortened_without_losing_a_deletion(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_file, "REWRITE_BYTES", 100)
    script = store_after("write flush delete flush " * 4)
    assert 0 < read_file(script.disk, MANIFEST).count(b'"edit"') < 7
    script.run("power_cut check")
    assert b'"edit"' not in read_file(script.disk, MANIFEST)
    script.run("power_cut check")


def test_damaged_spill_is_neither_merged_nor_deleted() -> None:
    script = store_after("write flush mark_corrupt delete write flush spill")
    (path,) = (path for path, _ in script.disk.files("/s.spilled") if path.endswith(".chunk"))
    script.disk.flip(path, 40)
    script.run("reopen collect")
    assert script.store.corrupt == {SHARD: f"{path}: does not match its checksum"}
    script.disk.flip(path, 40)
    script.run("reopen check")


def test_start_that_is_interrupted_while_it_merges_a_spill_loses_nothing() -> None:
    script = store_after("write flush mark_corrupt delete write flush spill")
    script.disk.inject("remove", "/s.spilled")
    with pytest.raises(SystemFault, match="spilled"):
        script.reopen()
    script.run("reopen check")
    assert len(script.store.files_of(SHARD)) == 2


@pytest.mark.parametrize("name", ["manifest", ".chunk"])
def test_salvage_does_not_give_up_a_file_for_lack_of_descriptors(name: str) -> None:
    script = store_after("write flush mark_corrupt")
    script.disk.inject("open", name, errno.EMFILE)
    with pytest.raises(SystemFault, match="Too many open files"):
        script.salvage()
    script.run("salvage check")


def test_salvage_takes_nothing_from_a_replica_that_may_have_missed_a_deletion() -> None:
    current = store_after("write flush delete flush mark_corrupt")
    current.disk.remove(MANIFEST)
    behind = store_after("write flush mark_corrupt")
    replicas = [script.store.stored_shard(SHARD).inspect(script.disk) for script in (current, behind)]
    assert replicas[1].files
    assert plan_salvage(replicas).files == [[], []]


@pytest.mark.parametrize("flush", ["flush", "flush_shared"])
def test_shard_that_0_7_has_outvoted_opens_with_its_files_and_its_spill(flush: str) -> None:
    script = store_after(f"write {flush}")
    script.store.mark_corrupt(SHARD, "it has 3 points, but 4 on node 1, 4 on node 2")
    script.store.persist_corruption()
    script.run("delete write flush spill reopen check")
    assert script.store.disputed == [SHARD]
    script.run("collect power_cut check")


def test_shard_that_was_outvoted_at_an_equal_index_stays_corrupt() -> None:
    script = store_after("write flush")
    script.store.mark_corrupt(SHARD, f"{OUTVOTED}3, but 4 on node 1, 4 on node 2")
    script.store.persist_corruption()
    script.run("delete write flush spill reopen")
    assert list(script.store.corrupt) == [SHARD]
    script.run("salvage check power_cut check")
