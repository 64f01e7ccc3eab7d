"""Generated logs under tiny limits keep the invariants of a data group, and have their recorded outcomes."""

from functools import lru_cache
from typing import Any

import msgspec
import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.packing import unpack
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.data import entries, moves
from iotdb_cluster.data.bodies import EntryKind
from iotdb_cluster.data.corrections import partial_corrections
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.touched_points import touched_points
from iotdb_cluster.schema import PathPattern, SchemaTree
from iotdb_cluster.storage import ShardId
from tests.data.random_blocks import DEVICES
from tests.data.random_entries import RandomEntries
from tests.data.test_recorded_entries import CLAIM, DATABASE, LINK_CLAIM, SLOT, VIEW, applied, refusal, validated
from tests.meta.generated_logs import Recording, replaced
from tests.simulator.disk import SimulatedDisk

LIMITS = {
    "data.schema_slot": {"OPEN_INTENTS_MAX": 3, "OPEN_SHARD_DELETES_MAX": 5, "PARTITIONS_PER_DATABASE_MAX": 2},
    "data.statements": {"OPEN_STATEMENTS_MAX": 2},
    "data.corrections": {"UNFINISHED_CORRECTIONS_MAX": 2},
    "data.receipts": {"RECEIPTS_MAX": 3},
}
LOGS = {"series+points": 4, "series+points+cleanups": 7, "series+statements": 9, "moves": 8}  # by their subjects
ERASING = {*entries.INSERTS, EntryKind.CHANGE_ROWS, EntryKind.DELETE_SHARD, EntryKind.EXPIRE, EntryKind.EXPIRE_PATHS}
Points = dict[tuple[int, str, str, int], int]  # by shard key, device, measurement and time


def points_of(group: DataGroup) -> Points:
    points = {}
    for _, key in group.shards():
        with group.store.reader(ShardId(DATABASE, key)) as reader:
            for device, name, _ in reader.series():
                for times, values in reader.read(device, name, DataType.INT64, INT64_MIN, INT64_MAX):
                    for time, value in zip(times.tolist(), values.tolist(), strict=True):
                        points[key, device, name, time] = value
    return points


def check_touched(payload: bytes, before: Points, after: Points) -> list[Any]:
    """Check that a salvage would distrust every point that an entry has changed. Return all that it would distrust."""
    points = sorted(before | after)
    tombstones = {key: touched_points(ShardId(DATABASE, key), [payload], (1, 1)) for key in {key for key, *_ in points}}
    touched = [
        (key, device, name, time)
        for key, device, name, time in points
        for item in tombstones[key]
        if item.low <= time <= item.high
        and (time in item.rows.times_of(device) if item.rows else item.covers(f"{device}.{name}"))
    ]
    assert {point for point in points if before.get(point) != after.get(point)} <= set(touched)
    return touched


@lru_cache(1)
def series_in(tree: bytes) -> list[Any]:
    return [series.to_json() for series in SchemaTree.load(tree).iterate(PathPattern.parse("root.db"))]


def content(group: DataGroup) -> tuple[Any, list[Any]]:
    """Return the state without its log position, and the series, whose compressed form depends on a library."""
    head, (tree, *_) = unpack(group.dump_state())
    return head | {"position": None}, series_in(bytes(tree))


def lookups(group: DataGroup) -> list[Any]:
    schema = group.schemas()[DATABASE]
    try:
        sets: Any = group.look_up_sets(DATABASE, SLOT, 1, [(["b", "alias"], [DEVICES[0], f"{DEVICES[1]}.a"])])
    except CallerError as error:
        sets = refusal(error)
    return [
        [sets, schema.partitions(), schema.sharding.shard_map(), list(partial_corrections(DATABASE, schema))],
        [group.is_retired(DATABASE, schema.last_intent + offset) for offset in (-1, 0, 1)],
        [(group.last_cleanup(database), group.has_logged_cleanup(database)) for database in (DATABASE, VIEW)],
        [group.tables_with_statements(), group.outgoing_moves(), group.is_receiving, sorted(group.slots().items())],
        [(group.slot_epoch(slot), group.is_fenced(slot)) for slot in range(4)],
        [group.can_remove_stage(1, ((0, 1, epoch),), lambda slot: 3 - slot) for epoch in range(1, 5)],
    ]


def run(name: str) -> list[bytes]:
    subjects, seed = name.split("-")
    disk = SimulatedDisk()
    group = DataGroup.open(1, disk, "/group")
    first = [moves.OwnSlots(((SLOT, SLOT + 1, 1),), 0), CLAIM, LINK_CLAIM, entries.EnsureSeries("root.db", ())]
    for index, body in enumerate(first if seed == "0" else first[::3], 1):
        header = entries.EntryHeader(RequestId(1, 1, index, 1), VIEW if body is CLAIM else DATABASE, SLOT, 1)
        assert group.apply(index, 1, entries.encode(header, body)).error is None
    draws = RandomEntries(name, group)
    payloads, lines, points, before = [], [], {}, content(group)

    with replaced(LIMITS):
        for drawn in draws.entries(subjects, 200):
            payload = drawn if isinstance(drawn, bytes) else entries.encode(draws.header(), drawn)
            payload = draws.mostly(payload, payload, *payloads[-10:])  # or a delayed copy of an earlier entry
            payloads.append(payload)
            version = draws.schema.version(1, 1)
            verdict, outcome, after = validated(group, payload), applied(group, payload), content(group)
            if outcome[0].isupper():  # a refusal begins with the name of its class
                assert after == before, payload
            elif payload[1] in ERASING:
                earlier, points = points, points_of(group)
                lines.append(msgspec.json.encode([check_touched(payload, earlier, points), sorted(points.items())]))
            elif payload[1] == EntryKind.CLOSE_SHARDS:
                points = {point: value for point, value in points.items() if (DATABASE, point[0]) in group.shards()}
            assert after[1] == before[1] or draws.schema.version(1, 1) != version
            facts, before = group.applied % 5 == 0 and lookups(group), after
            local = group.last_deletions, group.inserted
            lines.append(f"{payload!r} {verdict} {outcome} {local}".encode() + msgspec.json.encode([after, facts]))

            if group.applied % 50 == 0:
                group.checkpoint_now()
                group.close()
                group = draws.group = DataGroup.open(1, disk, "/group")
                assert (content(group), lookups(group), points_of(group)) == (after, facts, points)
    group.close()
    return lines


NAMES = [f"{subjects}-{seed}" for subjects, count in LOGS.items() for seed in range(count)]
RECORDING = Recording(__file__, NAMES, run)


@pytest.mark.parametrize("name", NAMES)
def test_log_keeps_the_invariants_and_has_its_recorded_outcomes(name: str) -> None:
    RECORDING.check(name)


if __name__ == "__main__":
    RECORDING.main()
