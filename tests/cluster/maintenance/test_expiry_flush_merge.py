"""Expiry, FLUSH and MERGE on simulated nodes."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest

from iotdb_cluster.cluster.maintenance import checkpoints
from iotdb_cluster.cluster.maintenance.expiry import READ_TTL_MS, Expiry
from iotdb_cluster.cluster.multiraft import RaftDriver, RaftGroup
from iotdb_cluster.cluster.replicas.meta_access import MetaAccess
from iotdb_cluster.cluster.transport.proposals import Proposals
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.entries import decode_header
from iotdb_cluster.storage import Store
from tests.support.simulated_cluster import Trial


class MaintenanceTrial(Trial):
    """Three simulated nodes with a client session on node 1."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.session = self.client(1)

    def query(self, statement: str) -> Any:
        return self.run(self.session.query(statement))

    def stores(self) -> list[Store]:
        return [machine.data.store for number in self.nodes for machine in self.machines(number).values()]

    def files(self) -> int:
        return sum(len(store.files_of(shard)) for store in self.stores() for shard in store.shards())

    def memory(self, path: str) -> int:
        group = self.state().database_of(path)
        assert group is not None
        return sum(
            store.shard_memory(shard)
            for store in self.stores()
            for shard in store.shards()
            if shard.database_id == group.id
        )

    def insert(self, device: str, times: list[int]) -> None:
        for time in times:
            self.run(self.session.insert(device, "s1", time, float(time)))


@pytest.mark.slow
def test_expired_points_are_deleted_and_free_their_files() -> None:
    with MaintenanceTrial(1) as trial:
        now = trial.world.clock.wall_ms()
        trial.insert("root.old.d", [now + step * 400 for step in range(10)])
        trial.insert("root.kept.d", [now + step * 400 for step in range(10)])
        trial.execute("FLUSH")
        before = trial.files()
        trial.execute("SET TTL TO root.old 20000")
        trial.simulation.run_until(15_000)
        assert trial.files() == before
        assert len(trial.query("SELECT s1 FROM root.old.d")) == 10
        trial.simulation.run_until(30_000)
        assert trial.query("SELECT s1 FROM root.old.d") == []
        trial.execute("FLUSH")
        trial.simulation.run_until(10_000)
        assert trial.files() == before // 2
        trial.verify()
        # Expiry is a deletion: it does not hide later writes, and expired points do not return.
        trial.execute("UNSET TTL TO root.old")
        trial.insert("root.old.d", [now + 401])
        assert [time for time, _ in trial.query("SELECT s1 FROM root.old.d")] == [now + 401]
        assert len(trial.query("SELECT s1 FROM root.kept.d")) == 10
        trial.crash(2)
        trial.restart(2)
        trial.verify()


@pytest.mark.slow
def test_expiry_handles_the_failure_of_every_entry_in_a_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    propose, batch_sizes = RaftDriver.propose, []

    def lose_outcomes(driver: RaftDriver, group: RaftGroup, payloads: list[bytes]) -> Any:
        futures = propose(driver, group, payloads)
        if group.id and decode_header(payloads[0])[0] is EntryKind.EXPIRE:
            batch_sizes.append(len(payloads))
            for index in list(group.proposals):
                group.fail_as_unknown(index)
        return futures

    with MaintenanceTrial(1) as trial:
        now = trial.world.clock.wall_ms()
        for number in range(4):  # more databases than groups
            trial.insert(f"root.db{number}.d", [now])
            trial.execute(f"SET TTL TO root.db{number} 10000")
        trial.execute("FLUSH")
        monkeypatch.setattr(RaftDriver, "propose", lose_outcomes)
        trial.simulation.run_until(30_000)
        gc.collect()  # an exception that was never retrieved fails the simulation once its future is freed
        trial.verify()
        assert max(batch_sizes) > 1


@pytest.mark.slow
@pytest.mark.parametrize("late", ["entry", "look"])
def test_points_written_after_unset_ttl_survive_however_late_expiry_runs(
    monkeypatch: pytest.MonkeyPatch, late: str
) -> None:
    """Points written after UNSET TTL survive an expiry that runs late.

    Either the expiry entry is delayed, or it is based on a TTL that was read before the change.
    """
    held: list[asyncio.Event] = []
    seen: dict[Any, Any] = {}
    propose_once, barrier, due = Proposals.propose_once, MetaAccess.barrier, Expiry._due_entries

    async def pause() -> None:
        held.append(asyncio.Event())
        await held[-1].wait()

    async def late_entry(self: Proposals, group: Any, wanted: Any, deadline: Any) -> Any:
        if late == "entry" and decode_header(wanted.payload(RequestId(9, 9, 9, 9)))[0] is EntryKind.EXPIRE:
            await pause()
        return await propose_once(self, group, wanted, deadline)

    async def late_look(self: MetaAccess, deadline: Any) -> None:
        of_expiry = late == "look" and deadline.left_ms <= READ_TTL_MS
        await barrier(self, deadline)
        if of_expiry:
            await pause()

    def as_before(self: Expiry, group: Any, clock_ms: int) -> Any:
        """Repeat the previous result, as on a node that has not yet applied the TTL change."""
        result = seen.pop((self, group.id), None) or due(self, group, clock_ms)
        if result and late == "look" and not held:
            seen[self, group.id] = result
        return result

    monkeypatch.setattr(Proposals, "propose_once", late_entry)
    monkeypatch.setattr(MetaAccess, "barrier", late_look)
    monkeypatch.setattr(Expiry, "_due_entries", as_before)
    with MaintenanceTrial(3) as trial:
        trial.execute("SET STORAGE GROUP TO root.old")
        trial.insert("root.old.d", [1, 2, 3])
        trial.execute("FLUSH")
        trial.execute("SET TTL TO root.old 20000")
        trial.run(asyncio.sleep(10))
        trial.execute("UNSET TTL TO root.old")
        trial.insert("root.old.d", [4, 5])
        for event in held:
            event.set()
        trial.run(asyncio.sleep(10))
        result = {time for time, _ in trial.query("SELECT s1 FROM root.old.d")}
        assert {4, 5} <= result


def test_a_clock_that_runs_ahead_expires_nothing() -> None:
    """Expiry uses the median of the members' clocks, so one clock that is an hour ahead has no effect."""
    with MaintenanceTrial(2) as trial:
        now = trial.world.clock.wall_ms()
        trial.insert("root.old.d", [now])
        trial.execute("FLUSH")
        trial.execute("SET TTL TO root.old 600000")
        trial.simulation.nodes["node2"].clock.jump(3_600_000)
        trial.simulation.run_until(30_000)
        assert all(not store.tombstones_of(shard) for store in trial.stores() for shard in store.shards())


def test_flush_of_named_databases_leaves_the_others_in_memory() -> None:
    with MaintenanceTrial(3) as trial:
        for path in ("root.a", "root.b", "root.c"):
            trial.insert(f"{path}.d", [1, 2, 3])
        trial.execute("FLUSH root.a,root.c TRUE")
        assert trial.memory("root.a") == trial.memory("root.c") == 0
        assert trial.memory("root.b") > 0
        with pytest.raises(
            CallerError, match=r"Storage group is not set for current seriesPath: \[root.x\]"
        ) as refusal:
            trial.execute("FLUSH root.b,root.x")
        assert refusal.value.code == Status.METADATA_ERROR
        assert trial.memory("root.b") > 0
        trial.execute("FLUSH FALSE")
        assert trial.memory("root.b") == 0
        rows = {item: value for _, (item, value) in trial.query("SHOW FLUSH TASK INFO")}
        assert set(rows.values()) == {b"0"}


@pytest.mark.slow
def test_idle_memtable_is_flushed_unless_it_is_tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(checkpoints, "IDLE_FLUSH_BYTES_MIN", 2_000)
    with MaintenanceTrial(5) as trial:
        trial.insert("root.a.d", list(range(100)))
        trial.simulation.run_until(50_000)
        assert trial.memory("root.a") > 0
        trial.insert("root.a.d", [100])
        trial.simulation.run_until(50_000)
        assert trial.memory("root.a") > 0
        trial.simulation.run_until(15_000)
        assert trial.memory("root.a") == 0
        assert trial.files() == 3
        # Until the log has shrunk, even a tiny memtable is flushed, because it holds a segment.
        trial.poll(lambda: not any(node.context.log.has_grown for node in trial.nodes.values()), 30_000)
        trial.insert("root.a.d", [101])  # too little for a file
        trial.simulation.run_until(100_000)
        assert trial.memory("root.a") > 0


def test_single_rows_are_flushed_before_a_restart_would_replay_too_many(monkeypatch: pytest.MonkeyPatch) -> None:
    """The limit applies to all groups of a node together, and nothing is flushed below it."""
    monkeypatch.setattr(checkpoints, "REPLAY_ENTRIES_MAX", 100)
    with MaintenanceTrial(5) as trial:

        def entries_to_replay(number: int) -> list[int]:
            return [machine.data.applied - machine.data.published for machine in trial.machines(number).values()]

        devices = [f"root.db{number}.d" for number in range(6)]
        for first in range(0, 30, 5):
            for device in devices:
                trial.insert(device, list(range(first, first + 5)))
            trial.simulation.run_until(3_000)
            assert all(sum(entries_to_replay(number)) <= 100 for number in trial.nodes)
            if not first:
                assert sum(count > 5 for count in entries_to_replay(1)) > 1
                assert trial.files() == 0
        assert trial.files() > 0
        trial.restart_all()
        trial.session = trial.client(1)
        assert [len(trial.query(f"SELECT s1 FROM {device}")) for device in devices] == [30] * len(devices)


def test_merge_compacts_overlapping_files_and_full_merge_leaves_one_file_per_shard() -> None:
    with MaintenanceTrial(4) as trial:
        for times in ([1, 5, 9], [20, 25], [3, 4]):  # the third overlaps the first
            trial.insert("root.m.d", times)
            trial.execute("FLUSH")
        assert trial.files() == 9
        trial.execute("MERGE")
        trial.simulation.run_until(5_000)
        assert trial.files() == 3
        trial.insert("root.m.d", [30])
        trial.execute("FLUSH")
        trial.execute("MERGE")
        trial.simulation.run_until(5_000)
        assert trial.files() == 6
        trial.execute("DELETE FROM root.m.d.s1 WHERE time <= 4")
        trial.execute("FULL MERGE")
        trial.simulation.run_until(5_000)
        assert trial.files() == 3
        assert all(not store.tombstones_of(shard) for store in trial.stores() for shard in store.shards())
        assert trial.query("SHOW MERGE") == []
        assert [time for time, _ in trial.query("SELECT s1 FROM root.m.d")] == [5, 9, 20, 25, 30]
        trial.verify()
        trial.execute("CLEAR CACHE")
        trial.verify()


def test_show_merge_is_not_empty_while_a_full_merge_flushes(monkeypatch: pytest.MonkeyPatch) -> None:
    checkpoint = checkpoints.Checkpointer.checkpoint

    async def slow_checkpoint(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(0.5)
        return await checkpoint(*arguments, **options)

    with MaintenanceTrial(4) as trial:
        trial.insert("root.m.d", [1, 5, 9])
        monkeypatch.setattr(checkpoints.Checkpointer, "checkpoint", slow_checkpoint)
        trial.execute("FULL MERGE")
        assert trial.query("SHOW MERGE") != []
        trial.simulation.run_until(10_000)
        assert (trial.query("SHOW MERGE"), trial.files()) == ([], 3)
