"""A store carries on after its disk was full at any call of a flush, a compaction, a drop or a salvage."""

from __future__ import annotations

import errno
from itertools import count

import pytest

from iotdb_cluster.common.errors import SystemFault
from iotdb_cluster.storage import MergeRequest, Store
from tests.storage.scripted_store import ScriptedStore

# The steps before the fault, the step that fails, and the steps after it.
CASES = {
    "first_manifest": ("write", "flush", "flush_shared write flush_shared restart"),
    "shared_manifest": ("write", "flush_shared", "drop collect power_cut"),
    "some_own_manifests": ("write flush write", "flush_shared", "flush delete merge flush collect power_cut"),
    "move_to_shared_file": ("write flush", "merge_shared", "write flush_shared collect restart"),
    "retried_move": ("write flush", "merge_shared", "merge_shared write flush_shared collect power_cut"),
    "separation": ("write flush_shared write flush_shared", "separate", "collect write flush_shared collect power_cut"),
    "retried_separation": ("write flush_shared write flush_shared", "separate", "separate collect power_cut"),
    "drop": ("write flush_shared write flush drop", "collect", "collect power_cut"),
    "salvage": ("write flush_shared write flush mark_corrupt", "salvage", "salvage collect power_cut"),
    "drop_after_salvage": ("write flush_shared mark_corrupt", "salvage", "salvage drop collect restart"),
}


@pytest.mark.parametrize(("before", "failing", "after"), CASES.values(), ids=CASES)
def test_store_keeps_its_points_after_a_full_disk(before: str, failing: str, after: str) -> None:
    for call in count(1):
        script = ScriptedStore()
        script.run(before)
        if not script.run_with_fault(failing, call):
            break
        script.run(after)
        script.check()
    assert call > 10


def test_shared_file_is_kept_for_a_failed_flush_that_has_reached_the_manifest() -> None:
    script = ScriptedStore()
    script.run("write flush write")
    script.disk.inject("write", "1.1.1/manifest", errno.ENOSPC, skip=1)  # the record that closes the edit
    with pytest.raises(SystemFault, match="No space"):
        script.flush_shared()
    script.run("drop_first collect")
    script.store = Store.open(script.disk, "/s")
    script.check()


@pytest.mark.parametrize("is_published", [False, True])
@pytest.mark.parametrize("kind", ["flush", "compaction"])
def test_shard_that_is_dropped_during_a_shared_job_leaves_nothing(kind: str, is_published: bool) -> None:
    script = ScriptedStore()
    script.run("write flush_shared write")
    if kind == "compaction":
        script.flush_shared()
        script.store.compaction.request_merge(MergeRequest.FULL)
    (job,) = script.store.seal() or [script.store.compaction.pick()]
    if is_published:
        job.run()
    script.run("drop_first collect")
    if not is_published:
        job.run()
    job.finish()
    script.run("collect check drop collect")
    assert [path for path, _ in script.disk.files("/s") if "manifest" not in path] == []
    script.run("power_cut check")
