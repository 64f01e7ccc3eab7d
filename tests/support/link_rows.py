"""A dictionary model of the rows of a link, and random rows of all types."""

from __future__ import annotations

import math
import random
import struct
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import unquote

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.links.rows import LinkRows, TableMapping
from iotdb_cluster.tables.catalog import Category, Table

Key = tuple[frozenset[tuple[str, str]], int]  # the tags that are not null, and the time
Model = dict[Key, dict[str, Any]]
Write = tuple[dict[str, str | None], int, dict[str, Any]]  # tags, time and fields
TAG_VALUES = [None, "", "a", "b.c", "n", "é%", "x" * 200, "x" * 199 + "y"]
SPECIAL_VALUES: dict[ClientType, list[Any]] = {
    ClientType.BOOLEAN: [False, True],
    ClientType.INT32: [0, -(2**31), 2**31 - 1],
    ClientType.INT64: [0, -(2**63), 2**63 - 1],
    ClientType.FLOAT: [0.0, -0.0, math.nan, -math.inf, 2.0**-149],
    ClientType.DOUBLE: [0.0, -0.0, math.nan, -math.nan, math.inf, 5e-324, 1e300, 0.1 + 0.2],
    ClientType.TEXT: ["", "\0", "日本", "z" * 300, "z" * 299 + "!"],
    ClientType.STRING: ["", "on", "off"],
    ClientType.BLOB: ["", "\0\xff\x80"],  # one character per byte
    ClientType.DATE: [10000101, 20240229, 99991231],
    ClientType.TIMESTAMP: [0, -1, 1_700_000_000_000],
}


def random_value(rng: random.Random, kind: ClientType) -> Any:
    if kind in (ClientType.BOOLEAN, ClientType.DATE, ClientType.STRING) or rng.random() < 0.1:
        return rng.choice(SPECIAL_VALUES[kind])
    number = rng.randrange(-500, 500)
    if kind is ClientType.FLOAT:
        return struct.unpack("f", struct.pack("f", number / 10))[0]
    if kind is ClientType.DOUBLE:
        return number / 100
    return str(number) if kind in (ClientType.TEXT, ClientType.BLOB) else 6 * number


def random_writes(rng: random.Random, table: Table, count: int, times: Sequence[int]) -> list[Write]:
    """Return rows in which some fields are always set, and others sometimes, rarely or never."""
    shares = {field: rng.choice([1, 1, 0.5, 0.03, 0]) for field in table.fields}
    devices = [{tag.name: rng.choice(TAG_VALUES) for tag in table.tags} for _ in range(rng.choice([1, 5, 40]))]
    return [
        (
            rng.choice(devices),
            rng.choice(times),
            {field.name: random_value(rng, field.type) for field, share in shares.items() if rng.random() < share},
        )
        for _ in range(count)
    ]


def comparable(value: Any) -> Any:
    """Return a value in a form in which NaN equals NaN, and -0.0 differs from 0.0."""
    return repr(value) if isinstance(value, float) else value.decode() if isinstance(value, bytes) else value


def model_of_writes(mapping: TableMapping, writes: Sequence[Write]) -> Model:
    """Return the rows that some writes leave, in the center's terms."""
    names = {column.name: name for name, column in mapping.columns.items()}
    model: Model = {}
    for tags, time, fields in writes:
        device = frozenset((names[name], value) for name, value in tags.items() if value is not None)
        row = model.setdefault((device, time * mapping.time_factor), {})
        for name, value in ((names[name], value) for name, value in fields.items() if name in names):
            kind = mapping.types[name]
            scaled = value * mapping.time_factor if kind is ClientType.TIMESTAMP else value
            row[name] = comparable(float(value) if kind is ClientType.DOUBLE else scaled)
    return model


def model_of_rows(mapping: TableMapping, rows: LinkRows | None) -> Model:
    """Convert rows to a model, and check their invariants."""
    if rows is None:
        return {}
    names = {column.name: name for name, column in mapping.columns.items()}
    keys = []
    times = iter(rows.times.tolist())
    for path, count in zip(rows.names, rows.counts.tolist(), strict=True):
        assert f"{path}.".startswith(f"{mapping.table.storage_path}.")
        nodes = zip(mapping.table.tags, path.split(".")[2:], strict=False)
        tags = {tag.name: unquote(node[1:]) for tag, node in nodes if node != "n"}
        if mapping.site_tag is not None:
            assert tags.pop(mapping.site_tag[0]) == mapping.site_tag[1]
        own = [next(times) for _ in range(count)]
        assert own
        assert own == sorted(set(own))
        keys += [(frozenset((names[name], value) for name, value in tags.items()), time) for time in own]
    assert len(set(rows.names)) == rows.device_count
    model: Model = {key: {} for key in keys}
    assert len(model) == len(rows)
    for name, column in rows.fields.items():
        assert column.value_count
        assert column.type is mapping.type_of(name).stored_type
        for key, value in zip(keys, column.tolist(), strict=True):
            if value is not None:
                model[key][name] = comparable(value)
    return model


def mapping_of(
    table: Table, *, site: str | None = None, factor: int = 1, wider: Mapping[str, ClientType] | None = None
) -> TableMapping:
    """Link all columns of a table under their own names, except the tag `site` and any named `unlinked`."""
    columns = {
        column.name: column
        for column in table.columns
        if column.category is not Category.TIME and column.name not in ("site", "unlinked")
    }
    types = {name: column.type for name, column in columns.items() if column.category is Category.FIELD}
    return TableMapping(table, columns, types | dict(wider or {}), factor, site and ("site", site))
