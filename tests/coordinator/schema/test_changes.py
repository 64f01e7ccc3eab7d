"""Schema changes at the coordinator, and reads at each consistency level."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from iotdb_cluster.cluster.config import NodeAddress, Settings
from iotdb_cluster.cluster.transport import Deadline, Leaders
from iotdb_cluster.common.blocks import shape_of
from iotdb_cluster.common.errors import CallerError, Moved, OutcomeUnknown, Status
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.coordinator.read.group_reader import GroupReader
from iotdb_cluster.coordinator.schema.catalog import SchemaCatalog, SlotLocation
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.resolved_series import DatabaseRef, SchemaLookup, WriteOptions
from iotdb_cluster.data.entries import decode_header
from iotdb_cluster.dialects import V1_0
from iotdb_cluster.schema import SeriesSpec
from tests.support.raft_drivers import context_of, run_virtual, world_of

ADDRESS = NodeAddress("127.0.0.1", 1, 2, 3)
SETTINGS = Settings(ADDRESS, (ADDRESS,), "/d")


class Fakes(SchemaCatalog):
    """A fake catalog with a stale reference to a recreated database, and a fake data group that rejects it."""

    def __init__(self) -> None:
        self.seen = DatabaseRef(5, "root.sg", None)
        self.real = DatabaseRef(9, "root.sg", None)
        self.epoch = 1
        self.sequence = 0
        self._node = context_of(world_of(1), proposals=self, settings=SETTINGS)

    async def ensure_database(self, _device: str, _deadline: Deadline, **_: bool) -> DatabaseRef:
        return self.seen

    def schema_location(self, _: DatabaseRef) -> SlotLocation:
        return SlotLocation(3, self.epoch, 1)

    slots_version = 1  # type: ignore[assignment]

    async def wait_for_newer_slots(self, _seen: int, deadline: Deadline) -> None:
        await self.refresh(deadline)

    async def refresh(self, _: Deadline) -> None:
        await asyncio.sleep(0.001)
        self.seen, self.epoch = self.real, 2

    async def propose_once(self, _group: Any, wanted: Any, _deadline: Deadline) -> Any:
        self.sequence += 1
        _, header = decode_header(wanted.payload(RequestId(1, 1, self.sequence, 1)))
        if header.database_id != self.real.id:
            raise CallerError(Status.STORAGE_GROUP_NOT_EXIST, "deleted")
        if header.slot_epoch < 2:
            raise Moved("slot 3 has epoch 2 here")
        return {"epoch": 1, "series": [None]}


def test_alias_resolves_to_its_series_and_the_last_duplicate_column_wins() -> None:
    types = {"root.sg.d": {"a": int(DataType.INT32), "s": int(DataType.INT32), "t": int(DataType.INT32)}}
    lookup = SchemaLookup(4, types, {}, {"root.sg.d": {"a": "s"}})
    exact = lookup.exact(DatabaseRef(1, "root.sg", None), "root.sg.d")

    def resolve(*names: str) -> tuple[Any, ...]:
        resolved = lookup.resolve(exact, "root.sg.d", shape_of(names, (DataType.INT32,) * len(names)), WriteOptions())
        return resolved.kept, resolved.names, resolved.error

    assert resolve("s", "t") == (None, None, None)
    assert resolve("a", "t") == ((0, 1), ("s", "t"), None)
    assert resolve("s", "t", "a") == ((2, 1), ("s", "t"), None)


def test_legacy_writes_to_blob_and_timestamp_series_are_not_cast() -> None:
    """Writes of 0.12 clients to BLOB and TIMESTAMP series are accepted without a cast.

    A restore writes like a 0.12 client, also into series of the newer types.
    """
    lookup = SchemaLookup(4, {"root.sg.d": {"b": int(ClientType.BLOB), "t": int(ClientType.TIMESTAMP)}}, {})
    shape = shape_of(("b", "t"), (DataType.TEXT, DataType.INT64))
    exact = lookup.exact(DatabaseRef(1, "root.sg", None), "root.sg.d")
    legacy = lookup.resolve(exact, "root.sg.d", shape, WriteOptions())
    assert (legacy.kept, legacy.casts, legacy.error, legacy.legacy_only) == (None, None, None, True)
    modern = lookup.resolve(exact, "root.sg.d", shape, WriteOptions(V1_0))
    assert (modern.kept, modern.casts) == ((0, 1), (ClientType.BLOB, ClientType.TIMESTAMP))


@pytest.mark.parametrize("old_group", [True, False])
def test_series_creation_retries_after_the_database_is_recreated_or_its_slot_moves(old_group: bool) -> None:
    async def main() -> None:
        fakes = Fakes()
        if not old_group:
            fakes.seen = fakes.real
        changes = SchemaChanges(context_of(world_of(1), proposals=fakes, settings=SETTINGS), fakes)
        spec = SeriesSpec.default("root.sg.d.s", DataType.INT32)
        refused = CallerError(Status.METADATA_ERROR, "bad")
        outcomes = await changes.create_series([refused, spec], Deadline(world_of(1), 1_000))
        assert outcomes == [refused, None]
        assert fakes.sequence == 2

    run_virtual(main)


@pytest.mark.parametrize("consistency", ["strong", "mid", "weak"])
def test_only_mid_and_weak_reads_succeed_without_a_quorum(consistency: str) -> None:
    async def main() -> None:
        world = world_of(1)
        leaders = Leaders(world, lambda _: 0, lambda _: [1, 2])
        settings = SimpleNamespace(consistency=consistency)
        owners = GroupReader(context_of(world, leaders=leaders, settings=settings), Deadline(world, 4_000), "")
        levels: list[str] = []

        async def attempt(_node: int, _within: Deadline, level: str) -> str:
            levels.append(level)
            await asyncio.sleep(0.01)
            if level == "strong":
                raise CallerError(Status.CONSISTENCY_FAILURE, "no majority")
            return level

        if consistency == "strong":
            with pytest.raises(CallerError, match="no majority"):
                await owners.read(7, attempt)
            assert set(levels) == {"strong"}
        else:
            assert await owners.read(7, attempt) == consistency
            assert asyncio.get_running_loop().time() < 1.5
            assert ("strong" in levels) == (consistency == "mid")

    run_virtual(main)


class _Groups(SchemaCatalog):
    """A fake meta state and data groups for databases a to d. Deletes fail in the databases listed in `failures`."""

    slots_version = 1  # type: ignore[assignment]

    def __init__(self, failures: dict[str, CallerError]) -> None:
        self.failures = failures
        touched = [_group(name) for name in "abcd"]
        self.state = SimpleNamespace(databases_touched=lambda _: touched, partition_interval=100)
        self.requested: list[str] = []
        self._node = context_of(world_of(1), proposals=self, settings=SETTINGS)

    async def barrier(self, _: Deadline) -> None:
        await asyncio.sleep(0)

    def schema_location(self, _: DatabaseRef) -> SlotLocation:
        return SlotLocation(3, 1, 1)

    async def propose_once(self, _group: Any, wanted: Any, _deadline: Deadline) -> Any:
        _, header = decode_header(wanted.payload(RequestId(1, 1, 1, 1)))
        path = f"root.{chr(header.database_id)}"
        await asyncio.sleep(0.01 if path in self.failures else 0.02)
        self.requested.append(path)
        if path in self.failures:
            raise self.failures[path]
        return {"intent": 0}


def _group(name: str) -> Any:
    return SimpleNamespace(id=ord(name), path=f"root.{name}", ttl_ms=None, dropping=False, hashed_path="")


@pytest.mark.parametrize(
    ("failures", "wanted"),
    [
        ({"root.b": CallerError(Status.NO_LEADER, "no b")}, (Status.NO_LEADER, "no b")),
        (
            {"root.b": CallerError(Status.NO_LEADER, "no b"), "root.c": CallerError(Status.TIME_OUT, "no c")},
            (Status.NO_LEADER, "no b; no c"),
        ),
        (
            {"root.b": CallerError(Status.NO_LEADER, "no b"), "root.c": OutcomeUnknown("who knows")},
            (Status.TIME_OUT, "no b; who knows"),
        ),
    ],
)
def test_delete_across_databases_reports_every_failure(
    failures: dict[str, CallerError], wanted: tuple[Status, str]
) -> None:
    async def main() -> None:
        groups = _Groups(failures)
        world = world_of(1)
        changes = SchemaChanges(context_of(world, meta=groups, proposals=groups, settings=SETTINGS), groups)
        with pytest.raises(CallerError) as caught:
            await changes.delete_points(["root"], False, 0, 10, Deadline(world, 1_000))
        assert (caught.value.code, caught.value.message) == wanted
        assert sorted(groups.requested) == ["root.a", "root.b", "root.c", "root.d"], "it goes on where it can"

    run_virtual(main)
