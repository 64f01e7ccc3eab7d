"""Writes values through every interface, to new columns and to those of each type, and reads them back."""

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import compress, groupby, product
from random import Random
from typing import NamedTuple

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.rpc.codec.idl import client
from tests.coordinator.write.table_interfaces import TABLE_INTERFACES, LineProtocol, MqttRule
from tests.released.compare.outcomes import Outcome
from tests.released.compare.sessions import open_session
from tests.released.compare.versions import Installation
from tests.support.write_interfaces import INTERFACES, ContinuousQuery, Import, Interface, Point, Reply, Target
from tests.table_sql.postgres.generator import GeneratedQuery

# Import would run the working tree's command for every version, and has a part of its own. A continuous query writes
# like SELECT INTO, but gives no reply for a value that it converts.
COMPARED_INTERFACES = [kind for kind in INTERFACES + TABLE_INTERFACES if kind not in (Import, ContinuousQuery)]
VALUES = {
    "BOOLEAN": (True, False),
    "INT32": (0, 1, -7, 2**24 + 1, 2**31 - 1),
    "INT64": (1, 2**31, 2**53 + 1, -(2**63)),
    "FLOAT": (1.0, 0.1, -2.5),
    "DOUBLE": (1.0, -0.0, 0.1, 1e-7, 1e300, math.nan, math.inf),
    "TEXT": ("", "1", "+21", "1.10", "007", "true", "OFF", "null", "Größe 1"),
    "STRING": ("x", "2025-03-01"),
    "TIMESTAMP": (1_740_812_700_123,),
    "DATE": (20250301, 20250431),
    "BLOB": (b"ab",),
}
QUOTED_LINE_VALUES = ('"x"', '"1"', '"true"')  # that interface sends a text as it is
USUAL_TIME = 1_740_812_700_123
UNUSUAL_TIMES = (1_740_812_700, 0, -1)  # not combined with each value: a refused time would hide its conversion


class Write(NamedTuple):
    interface: type[Interface]
    point: Point
    column_type: str | None  # None if neither the column nor its device or table exists

    def __str__(self) -> str:
        value = f"{self.point.type} {self.point.value!r}"
        return f"{self.interface.__name__}: {value} into {self.column_type or 'new'} at {self.point.time}"


def _can_send(interface: type[Interface], point: Point) -> bool:
    if interface.copies:  # the source series is filled by an INSERT
        return point.text not in ("nan", "inf", "2025-04-31")
    return not (interface is MqttRule and point.type == "BLOB")


def _batches(interface: type[Interface]) -> Iterator[list[tuple[Point, str | None]]]:
    """Yield the points and column types of each device or table. Each point has its own column and time."""
    points = [Point("", USUAL_TIME, value, type=kind) for kind, values in VALUES.items() for value in values]
    if interface is LineProtocol:
        points += [Point("", USUAL_TIME, value, type="STRING") for value in QUOTED_LINE_VALUES]
    for point in points:
        if _can_send(interface, point):
            yield [(point, None)]
            yield [
                (replace(point, name=f"into_{kind.lower()}", time=time), kind)
                for time, kind in enumerate(VALUES, USUAL_TIME)
            ]
    for time, column_type in product(UNUSUAL_TIMES, (None, "DOUBLE")):
        yield [(Point("", time, 0.1), column_type)]


def all_writes() -> list[Write]:
    """Return each combination of interface, value and column type. The writes to one device or table are adjacent."""
    writes = []
    for interface in COMPARED_INTERFACES:
        for batch in _batches(interface):
            device = f"root.{'tables' if interface in TABLE_INTERFACES else 'tree'}.w{len(writes)}"
            writes += [Write(interface, replace(point, device=device), column_type) for point, column_type in batch]
    return writes


def selected_writes(seed: int, count: int | None) -> list[Write]:
    """Return all writes, or a random sample of `count` in the same order."""
    writes = all_writes()
    if count is None or count >= len(writes):
        return writes
    return [writes[index] for index in sorted(Random(f"writes {seed}").sample(range(len(writes)), count))]


def _create_series(target: Target, batch: Sequence[Write]) -> None:
    paths = [write.point.path for write in batch]
    types = [int(ClientType[write.column_type]) for write in batch]
    plain = uncompressed = [0] * len(batch)
    request = client().TSCreateMultiTimeseriesReq(target.admin.session, paths, types, plain, uncompressed)
    target.admin.raise_for_status(target.admin.call("createMultiTimeseries", request))


def _send_each(target: Target, interface: type[Interface], points: Sequence[Point]) -> Iterator[Reply]:
    """Send a request for each point of one device or table, over one connection if the interface allows that."""
    for shared in [[point] for point in points] if interface.copies else [points]:
        # For an INT64, MqttRule would define the column instead of leaving that to the rule.
        first = replace(shared[0], type="DOUBLE") if interface is MqttRule else shared[0]
        with closing(interface(target, [first])) as request:
            for point in shared:
                request.points = [point]
                yield request.send()


def stored_by(point: Point, batch: Sequence[Point], stored: Outcome) -> Outcome:
    """Reduce all rows of a device or table to what one point has stored, with its column named `v`.

    Only what belongs to the other points is left out, so an unexpected column or row stays visible.
    """
    if not stored.status.startswith("rows("):
        return stored
    others = [other for other in batch if other is not point]
    other_names = tuple(other.name for other in others)
    other_times = {other.time for other in others}
    columns = stored.status[len("rows(") : -1].replace(f"{point.device}.", "").split(", ")
    is_kept = [not column.startswith(other_names) for column in columns]
    header = ", ".join(compress(columns, is_kept)).replace(point.name, "v")
    rows = [list(compress(row, is_kept)) for row in stored.rows]
    rows = [row for row in rows if row[0] not in other_times or any(cell is not None for cell in row[1:])]
    return Outcome(f"rows({header})", rows)


def observe_writes(installation: Installation, writes: Sequence[Write]) -> dict[str, Outcome]:
    """Return the outcome of each write. A device or table is created by one request, and read by one query."""
    outcomes = {}
    with ExitStack() as stack:
        tree, tables = (open_session(stack, installation, "tables", "UTC", dialect) for dialect in ("tree", "table"))
        for device, grouped in groupby(writes, lambda write: write.point.device):
            batch = list(grouped)
            interface = batch[0].interface
            is_table = interface in TABLE_INTERFACES
            source = device.removeprefix("root.") if is_table else device
            if batch[0].column_type and is_table:
                fields = ", ".join(f"{write.point.name} {write.column_type} FIELD" for write in batch)
                created = tables(GeneratedQuery(f"CREATE TABLE {source} (device TAG, {fields})"))
                assert created.status == "ok", created
            elif batch[0].column_type:
                _create_series(installation.target, batch)

            points = [write.point for write in batch]
            replies = list(_send_each(installation.target, interface, points))
            stored = (tables if is_table else tree)(GeneratedQuery(f"SELECT * FROM {source}"))
            for write, reply in zip(batch, replies, strict=True):
                own = stored_by(write.point, points, stored)
                outcomes[str(write)] = Outcome(f"{reply.name} then {own.status}", own.rows)
    return outcomes
