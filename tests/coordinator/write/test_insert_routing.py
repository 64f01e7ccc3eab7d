"""Routing of inserts: stale routes are planned again, and every failure identifies the right rows."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.multiraft import ApplyOutcome
from iotdb_cluster.cluster.serving.writes import WriteServing
from iotdb_cluster.cluster.transport import Deadline, ProposedEntry
from iotdb_cluster.common.blocks import Tablet, shape_of, times_of
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, Moved, OutcomeUnknown, StaleSchema, Status
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, SlotLocation
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef, SchemaLookup
from iotdb_cluster.coordinator.write.parts import WAVE_BYTES, WriteFailure
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.entries import INSERTS, EntryHeader, decode_header, decode_points, shard_headers
from iotdb_cluster.data.splitting import batch_of
from iotdb_cluster.meta import LEVEL
from iotdb_cluster.runtime.tasks import Tasks
from iotdb_cluster.runtime.world import World
from tests.support.raft_drivers import context_of, run_virtual, world_of

INTERVAL = 100
ADDRESS = NodeAddress("127.0.0.1", 1, 2, 3)
SETTINGS = Settings(ADDRESS, (ADDRESS,), "/d", partition_interval_ms=INTERVAL)
Refuse = Callable[[EntryHeader, list[int]], CallerError | None]


class FakeCatalog(SchemaCatalog):
    slots_version = 7  # type: ignore[assignment]

    def __init__(self) -> None:
        self.group = DatabaseRef(5, "root.sg", None)
        self.epoch = 1
        self.types: dict[str, int] = {"s1": int(DataType.INT64), "s2": int(DataType.INT64)}
        self.refreshed = 0
        self.lookups = 0  # the number of schema lookups
        self.broken: dict[str, CallerError] = {}

    def partition_location(self, _: DatabaseRef, partition: int) -> SlotLocation:
        return SlotLocation(partition % 7, 1, 1)

    def schema_location(self, _: DatabaseRef) -> SlotLocation:
        return SlotLocation(8, 1, 1)

    def current(self, database: DatabaseRef) -> DatabaseRef | None:
        return database if database == self.group else None

    async def refresh(self, _: Deadline) -> None:
        self.refreshed += 1

    async def wait_for_newer_slots(self, seen: int, _: Deadline) -> None:
        assert seen == self.slots_version
        self.refreshed += 1

    async def ensure_database(self, device: str, _: Deadline, *, hidden: bool = False) -> DatabaseRef:
        assert not (hidden and is_table_path(device))
        if device.startswith("root.other"):
            return DatabaseRef(6, "root.other", None)
        return self.group

    async def look_up(
        self, database: DatabaseRef, devices: Mapping[str, Iterable[str]], _: Deadline, **_options: bool
    ) -> SchemaLookup:
        self.lookups += 1
        await asyncio.sleep(0)
        if database.path in self.broken:
            raise self.broken[database.path]
        return SchemaLookup(self.epoch, dict.fromkeys(devices, self.types), {})


class FakeProposals:
    def __init__(self, refuse: Refuse) -> None:
        self.refuse = refuse
        self.sequence = 0
        self.written: list[int] = []
        self.opened: list[int] = []  # partitions
        self.entries: list[tuple[EntryKind, int]] = []  # each entry's kind and shard count
        self.bytes_in_flight = self.peak_bytes = self.calls_together = 0

    async def propose_once(self, _group: Callable[[], int], wanted: ProposedEntry, _deadline: Deadline) -> Any:
        entry = wanted.payload(RequestId(1, 1, self.sequence + 1, 1))
        kind, header = decode_header(entry)
        if kind not in INSERTS:
            return await self.propose_when_ready(_group, entry, _deadline)
        self.sequence += 1
        shards = shard_headers(kind, header, entry)
        self.entries.append((kind, len(shards)))
        self.bytes_in_flight += len(entry)
        self.peak_bytes = max(self.peak_bytes, self.bytes_in_flight)
        await asyncio.sleep(0.001)
        self.bytes_in_flight -= len(entry)
        points = [
            [time for block in blocks for time in times_of(block).tolist()] for blocks in decode_points(kind, entry)
        ]
        for shard, times in zip(shards, points, strict=True):
            error = self.refuse(shard, times)
            if error is not None:
                raise error
        self.written += [time for times in points for time in times]
        return "done"

    async def propose_when_ready(self, _group: Callable[[], int], entry: bytes, _deadline: Deadline) -> Any:
        kind, header = decode_header(entry)
        if kind is EntryKind.OPEN_SHARD:
            self.opened.append(header.shard_key)
            return None
        assert kind is EntryKind.LIST_PARTITION
        return {"floor": 0, "last_intent": 0}

    async def propose_together(
        self, group: Callable[[], int], wanted: Sequence[ProposedEntry], deadline: Deadline
    ) -> list[Any]:
        self.calls_together += wanted[0].blocks is not None
        proposals = (self.propose_once(group, entry, deadline) for entry in wanted)
        return await asyncio.gather(*proposals, return_exceptions=True)


def tablet(times: list[int], device: str = "root.sg.d1", names: tuple[str, ...] = ("s1",)) -> Tablet:
    columns = [Column(DataType.INT64, np.array(times, np.int64) * 10) for _ in names]
    return Tablet(device, shape_of(names, (DataType.INT64,) * len(names)), np.array(times, np.int64), columns)


def writer_with(
    world: World, catalog: FakeCatalog, proposals: FakeProposals, settings: Settings = SETTINGS
) -> BlockWriter:
    faults: list[BaseException] = []
    node = context_of(world, proposals=proposals, settings=settings, tasks=Tasks(faults.append))
    node.meta.state.cluster.level = LEVEL
    return BlockWriter(node, catalog, AutoCreation(node, catalog, PrivilegeChecker(node.meta)))


def insert(
    blocks: list[Tablet],
    catalog: FakeCatalog,
    refuse: Refuse = lambda *_: None,
    now: int = 0,
    limit_ms: float = 1_000,
) -> tuple[list[WriteFailure], FakeProposals]:
    proposals = FakeProposals(refuse)

    async def main() -> list[WriteFailure]:
        world = world_of(3)
        writer = writer_with(world, catalog, proposals)
        return await writer.insert(batch_of(blocks), now, Deadline(world, limit_ms))

    return run_virtual(main), proposals


@pytest.fixture
def entry_per_shard(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.coordinator.write.shared_entries.ENTRY_BLOCKS_MAX", 1)


def times_of_failures(failures: list[WriteFailure], blocks: list[Tablet]) -> dict[int, Status]:
    codes: dict[int, Status] = {}
    for failure in failures:
        times = blocks[failure.origin].times
        for time in times if failure.rows is None else times[failure.rows]:
            codes[int(time)] = failure.error.code
    return codes


@pytest.mark.parametrize("outdated", [Moved("m"), StaleSchema("s"), CallerError(Status.STORAGE_GROUP_NOT_EXIST, "g")])
@pytest.mark.usefixtures("entry_per_shard")
def test_stale_insert_is_replanned_and_failures_identify_the_original_rows(outdated: CallerError) -> None:
    catalog = FakeCatalog()
    blocks = [tablet([250, 10, 120, 20, 130]), tablet([140, 30], "root.sg.d2")]
    seen: set[int] = set()

    def refuse(header: EntryHeader, _: list[int]) -> CallerError | None:
        if header.shard_key == 1 and header.request.sequence not in seen and len(seen) < 2:
            seen.add(header.request.sequence)
            if len(seen) == 2:
                return CallerError(Status.WRITE_PROCESS_REJECT, "full")
            catalog.epoch = 9
            return outdated
        return None

    failures, proposals = insert(blocks, catalog, refuse)
    assert catalog.refreshed == 1
    assert times_of_failures(failures, blocks) == dict.fromkeys([120, 130, 140], Status.WRITE_PROCESS_REJECT)
    assert sorted(proposals.written) == [10, 20, 30, 250]


@pytest.mark.parametrize(("outdated", "lookups"), [(Moved("m"), 1), (StaleSchema("s"), 2)], ids=["moved", "stale"])
def test_insert_repeats_the_schema_lookup_after_a_stale_schema_but_not_after_a_slot_move(
    outdated: CallerError, lookups: int
) -> None:
    """A retried insert repeats its schema lookup after a stale schema, but not after a slot move.

    The schema slot may be fenced for its own move, so another lookup would make the insert wait for both moves.
    """
    catalog, refused = FakeCatalog(), []

    def refuse(*_: Any) -> CallerError | None:
        refused.append(1)
        return outdated if len(refused) == 1 else None

    failures, proposals = insert([tablet([1, 2])], catalog, refuse)
    assert not failures
    assert (catalog.lookups, len(proposals.opened), len(refused)) == (lookups, lookups, 2)


def test_persistently_stale_insert_retries_with_backoff_until_the_deadline() -> None:
    catalog = FakeCatalog()
    failures, proposals = insert([tablet([1])], catalog, lambda *_: StaleSchema("always"))
    assert [failure.error.code for failure in failures] == [Status.METADATA_ERROR]
    assert 3 < proposals.sequence < 40


@pytest.mark.usefixtures("entry_per_shard")
def test_expired_rows_do_not_shift_the_row_indexes_of_other_failures() -> None:
    catalog = FakeCatalog()
    catalog.group = catalog.group._replace(ttl_ms=1_000)
    blocks = [tablet([50, 4_900, 60, 4_110, 4_910, 4_120])]

    def refuse(header: EntryHeader, _: list[int]) -> CallerError | None:
        return OutcomeUnknown("?") if header.shard_key == 41 else None

    failures, proposals = insert(blocks, catalog, refuse, now=5_000)
    expected = {50: Status.OUT_OF_TTL, 60: Status.OUT_OF_TTL, 4_110: Status.TIME_OUT, 4_120: Status.TIME_OUT}
    assert times_of_failures(failures, blocks) == expected
    assert sorted(proposals.written) == [4_900, 4_910]


def test_a_column_of_another_type_fails_and_the_others_are_written() -> None:
    catalog = FakeCatalog()
    catalog.types["s2"] = int(DataType.TEXT)
    failures, proposals = insert([tablet([1, 2], names=("s1", "s2"))], catalog)
    assert [(failure.rows, failure.error.code) for failure in failures] == [(None, Status.STORAGE_ENGINE_ERROR)]
    assert sorted(proposals.written) == [1, 2]


def test_unavailable_database_does_not_fail_rows_for_other_databases() -> None:
    catalog = FakeCatalog()
    catalog.broken["root.other"] = CallerError(Status.NO_LEADER, "no leader")
    blocks = [tablet([1]), tablet([2], "root.other.d"), tablet([3], "root.sg.d3")]
    failures, proposals = insert(blocks, catalog)
    assert times_of_failures(failures, blocks) == {2: Status.NO_LEADER}
    assert sorted(proposals.written) == [1, 3]


def test_large_insert_limits_its_bytes_in_flight() -> None:
    times = np.arange(3_000_000, dtype=np.int64)
    block = Tablet("root.sg.d1", shape_of(("s1",), (DataType.INT64,)), times, [Column(DataType.INT64, times)])
    proposals = FakeProposals(lambda *_: None)

    async def main() -> list[WriteFailure]:
        world = world_of(4)
        settings = replace(SETTINGS, partition_interval_ms=1 << 40)
        return await writer_with(world, FakeCatalog(), proposals, settings).insert(
            batch_of([block]), 0, Deadline(world, 60_000)
        )

    assert not run_virtual(main)
    assert proposals.sequence > 10
    assert proposals.peak_bytes <= WAVE_BYTES


def test_shards_of_one_data_group_share_one_log_entry() -> None:
    times = [partition * INTERVAL for partition in range(14)]  # all their slots belong to one group
    failures, proposals = insert([tablet(times)], FakeCatalog())
    assert not failures
    assert (proposals.calls_together, proposals.entries) == (1, [(EntryKind.INSERT_SHARDS, 14)])
    assert sorted(proposals.written) == times


@pytest.mark.parametrize("outdated", [Moved("m"), StaleSchema("s"), CallerError(Status.STORAGE_GROUP_NOT_EXIST, "g")])
def test_stale_shard_neither_delays_nor_fails_writes_to_other_shards(outdated: CallerError) -> None:
    catalog = FakeCatalog()
    written_then: list[int] = []

    async def wait(*_: Any) -> None:
        written_then.extend(proposals.written)
        raise CallerError(Status.TIME_OUT, "the slot is still moving")

    catalog.wait_for_newer_slots = catalog.refresh = wait  # type: ignore[method-assign]
    proposals = FakeProposals(lambda shard, _: outdated if shard.shard_key == 1 else None)

    async def main() -> list[WriteFailure]:
        world = world_of(3)
        return await writer_with(world, catalog, proposals).insert(batch_of(blocks), 0, Deadline(world, 1_000))

    blocks = [tablet([10, 110, 210, 120])]
    assert times_of_failures(run_virtual(main), blocks) == dict.fromkeys([110, 120], Status.TIME_OUT)
    assert sorted(written_then) == sorted(proposals.written) == [10, 210]


@pytest.mark.parametrize("against", ["", "another leader", "a move that lags", "no memory", "a delete", "a lost lead"])
def test_insert_is_proposed_locally_only_if_the_node_leads_and_all_checks_pass(against: str) -> None:
    """An insert is proposed locally only if the node leads the group and all checks pass.

    A result of None makes the caller fall back to the regular request path.
    """

    def unless(reason: str) -> Any:
        def check(*_: Any) -> None:
            if against == reason:
                raise CallerError(Status.WRITE_PROCESS_REJECT, reason)

        return check

    async def main() -> Any:
        applied = asyncio.get_running_loop().create_future()
        applied.set_result(ApplyOutcome("done"))

        def propose(_: Any, payloads: list[bytes]) -> Any:
            unless("a lost lead")()
            return [applied for _ in payloads]

        group = SimpleNamespace(id=7, leads=against != "another leader", raw=SimpleNamespace(other_members=(2, 3)))
        slowed = {3: 20.0} if against == "a move that lags" else {}
        node = context_of(
            world_of(1),
            driver=SimpleNamespace(groups={7: group}, propose=propose),
            machines={7: SimpleNamespace(write_delays_ms=slowed, data=SimpleNamespace(validate=unless("a delete")))},
        )
        WriteServing(node, SimpleNamespace(check_insert=unless("no memory")))  # type: ignore[arg-type]
        assert node.proposals.propose_locally is not None
        return await node.proposals.propose_locally(7, [b"an insert"], [()], Deadline(node.world, 1_000))

    assert run_virtual(main) == (None if against else [("done", None)])


@pytest.mark.parametrize("change", ["none", "leadership", "a delete"])
def test_insert_is_validated_after_waiting_for_group_commit(change: str) -> None:
    async def main() -> None:
        appended: list[bytes] = []
        committed = asyncio.get_running_loop().create_future()
        deleting = False

        def propose(_: Any, payloads: list[bytes]) -> Any:
            appended.extend(payloads)
            return [committed]

        def validate(*_: Any) -> None:
            if deleting:
                raise StaleSchema("the series was deleted")

        groups = {n: SimpleNamespace(id=n, leads=True, raw=SimpleNamespace(other_members=(2, 3))) for n in (7, 8)}
        machines = dict.fromkeys(groups, SimpleNamespace(write_delays_ms={}, data=SimpleNamespace(validate=validate)))
        node = context_of(world_of(1), driver=SimpleNamespace(groups=groups, propose=propose), machines=machines)
        serving = WriteServing(node, SimpleNamespace(check_insert=lambda *_: None))  # type: ignore[arg-type]
        committed.set_result(ApplyOutcome("done"))
        # an idle leader would not delay the next insert
        await serving.propose_locally(7, [b"earlier"], [None], node.deadline(1_000))
        committed = asyncio.get_running_loop().create_future()
        appended.clear()
        first, second = (
            asyncio.create_task(serving.propose_locally(number, [payload], [None], node.deadline(1_000)))
            for number, payload in ((7, b"first"), (8, b"second"))
        )
        await asyncio.sleep(0.001)
        assert appended == [b"first"]  # rounds are common to all groups
        groups[8].leads, deleting = change != "leadership", change == "a delete"
        committed.set_result(ApplyOutcome("done"))
        assert await first == [("done", None)]
        assert await second == ([("done", None)] if change == "none" else None)
        assert appended == ([b"first", b"second"] if change == "none" else [b"first"])

    run_virtual(main)


@pytest.mark.slow
def test_an_insert_that_times_out_while_opening_shards_stores_its_current_rows() -> None:
    class SlowToOpen(FakeProposals):
        async def propose_when_ready(self, group: Callable[[], int], entry: bytes, deadline: Deadline) -> Any:
            if len(self.opened) >= 1_200:
                raise CallerError(Status.TIME_OUT, "timed out")
            return await super().propose_when_ready(group, entry, deadline)

    async def main() -> None:
        world, proposals = world_of(3), SlowToOpen(lambda *_: None)
        times = [world.clock.wall_ms() - age * INTERVAL for age in reversed(range(1_500))]
        blocks = [tablet(times)]
        failures = await writer_with(world, FakeCatalog(), proposals).insert(
            batch_of(blocks), 0, Deadline(world, 1_000)
        )
        assert set(times[-1_000:]) <= set(proposals.written)
        assert sorted([*proposals.written, *times_of_failures(failures, blocks)]) == times

    run_virtual(main)
