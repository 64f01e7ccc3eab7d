"""Writes values through every interface, to new columns and to those of each type, and reads them back."""

import math
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from random import Random
from typing import NamedTuple

from tests.coordinator.write.table_interfaces import TABLE_INTERFACES, MqttRule, define_columns
from tests.released.compare.outcomes import Outcome
from tests.released.compare.sessions import open_session
from tests.released.compare.versions import Installation
from tests.support.write_interfaces import INTERFACES, ContinuousQuery, Import, Interface, Point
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
TIMES = (1_740_812_700_123, 1_740_812_700_123, 1_740_812_700, 0, -1)


class Write(NamedTuple):
    interface: type[Interface]
    point: Point
    column_type: str | None  # None if the column does not exist


def _can_send(interface: type[Interface], point: Point) -> bool:
    if interface.copies:  # the source series is filled by an INSERT
        return point.text not in ("nan", "inf", "2025-04-31")
    return not (interface is MqttRule and point.type == "BLOB")


def generated_writes(seed: int, count: int) -> list[Write]:
    random = Random(f"writes {seed}")
    writes = []
    for number in range(count):
        interface = COMPARED_INTERFACES[number % len(COMPARED_INTERFACES)]
        device = f"root.{'tables' if interface in TABLE_INTERFACES else 'tree'}.w{number}"
        time = random.choice(TIMES)
        points = [Point(device, time, value, type=kind) for kind, values in VALUES.items() for value in values]
        point = random.choice([point for point in points if _can_send(interface, point)])
        column_type = random.choice((None, point.type, *random.sample(list(VALUES), 2)))
        if interface is MqttRule and point.type == "INT64":  # that interface expects the table to exist
            column_type = column_type or point.type
        writes.append(Write(interface, point, column_type))
    return writes


def observe_writes(installation: Installation, writes: Sequence[Write]) -> dict[str, Outcome]:
    target = installation.target
    outcomes = {}
    with ExitStack() as stack:
        tree, tables = (open_session(stack, installation, "tables", "UTC", dialect) for dialect in ("tree", "table"))
        for interface, point, column_type in writes:
            is_table = interface in TABLE_INTERFACES
            if column_type and is_table:
                define_columns(target, [replace(point, type=column_type)])
            elif column_type:
                target.run(f"CREATE TIMESERIES {point.path} {column_type}")

            with closing(interface(target, [point])) as request:
                reply = request.send()
            source = point.device.removeprefix("root.") if is_table else point.device
            stored = (tables if is_table else tree)(GeneratedQuery(f"SELECT * FROM {source}"))

            name = f"{interface.__name__}: {point.type} {point.value!r} into {column_type or 'new'} at {point.time}"
            outcomes[name] = Outcome(f"{reply.name} then {stored.status.replace(f'{source}.', '')}", stored.rows)
    return outcomes
