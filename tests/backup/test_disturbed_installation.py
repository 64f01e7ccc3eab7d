"""Clients, cleanups and changes of a group that coincide with the installation of a backup's files."""

from __future__ import annotations

import asyncio
import errno
from typing import Any
from unittest.mock import AsyncMock, patch

from iotdb_cluster.backup.restore import installation
from iotdb_cluster.backup.restore.delivery import CALL_MS, ShardDelivery
from iotdb_cluster.backup.restore.reasons import InsertReason
from iotdb_cluster.cluster.slot_moves.restore_target import RestoreTarget
from iotdb_cluster.cluster.transport import StageShard
from iotdb_cluster.meta import MetaState
from tests.backup.scenario import WEEK_MS, Fleet


def test_a_resumed_restore_notices_an_overwritten_value() -> None:
    with Fleet() as fleet, patch.object(installation, "CONCURRENT_BYTES_MAX", 1):
        fleet.write(range(2))
        fleet.job("backup")
        fleet.sql("DROP DATABASE plant")
        fleet.until(lambda: not fleet.state().databases(dropping=True, hidden=True))
        with fleet.stalled((ShardDelivery, "install"), "restore", calls=1):
            with patch.object(MetaState, "excludes_writers", False):  # as during an upgrade from 0.7.0
                fleet.sql("INSERT INTO m VALUES (0, 's0', 7)")
            fleet.restart_all()
        result = fleet.job("restore")
        fleet.check()
        assert result["inserted"] == [{"points": 10, "reason": InsertReason.IN_USE}]


def test_unused_files_are_removed_if_their_shard_was_closed_before_a_sweep() -> None:
    stage = ShardDelivery.stage

    async def stage_twice(self: ShardDelivery, group: Any, copy: Any, files: Any) -> None:
        await stage(self, group, copy._replace(token=1), files)  # as an interrupted attempt does
        await stage(self, group, copy, files)

    with Fleet(cleanup_interval_ms=200) as fleet, patch.object(ShardDelivery, "stage", stage_twice):
        fleet.write(range(2))
        fleet.job("backup")
        fleet.sql("DROP TABLE m")
        fleet.sql("PURGE UNDO")
        with patch.object(RestoreTarget, "sweep", AsyncMock()):  # a returning replica applies all this at once
            fleet.job("restore", database="plant")
            fleet.sql(f"DELETE FROM m WHERE time < {WEEK_MS}")
            fleet.until(lambda: len(fleet.replicas()[0].shards()) == 1)
            fleet.sql("FLUSH")
            assert fleet.staged_files(1)
        fleet.restart_all()
        fleet.simulation.run_until(5_000)
        assert not fleet.staged_files(1)


def test_a_node_outside_a_group_does_not_wait_for_its_former_leader() -> None:
    fetch = RestoreTarget.fetch
    hanging: list[int] = []

    async def hang_and_resign(self: RestoreTarget, stage: Any, request: StageShard) -> None:
        group = self._node.driver.groups[request.group]
        if hanging or not group.leads or request.source in group.nodes.values():
            await fetch(self, stage, request)
            return
        hanging.append(self._node.id)
        while True:
            if group.leads:
                self._node.driver.transfer_leader(group, min(group.nodes.keys() - {group.replica}))
            await asyncio.sleep(0.1)

    with Fleet(4, 3) as fleet, patch.object(installation, "CONCURRENT_BYTES_MAX", 1):
        fleet.write(range(8))
        fleet.job("backup")
        with patch.object(RestoreTarget, "fetch", hang_and_resign):
            began_ms = fleet.simulation.now_ms
            assert fleet.restored_rows() == fleet.model
        assert hanging
        assert fleet.simulation.now_ms - began_ms < CALL_MS / 2


def test_a_removed_replica_is_erased_although_a_transfer_changes_its_directory() -> None:
    with Fleet(2, 2) as fleet:
        disk = fleet.disk(2)
        remove_tree = disk.remove_tree
        directory = fleet.machines(2)[1].data.restore_stage.directory
        disk.make_directories(directory)
        races = [errno.ENOENT, errno.ENOTEMPTY]  # a file was renamed, or created, after the directory was listed

        def remove_during_transfer(path: str) -> None:
            if path == directory and races:
                raise OSError(races.pop(), "the directory has changed")
            remove_tree(path)

        with patch.object(disk, "remove_tree", remove_during_transfer):
            fleet.send_command(1, "set-replication", replication=1)
            fleet.until(lambda: not disk.exists(directory))
        assert not races
        assert fleet.is_up(2)
