"""Moves that change the rows of one source, in the database and in the model."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from random import Random
from typing import Any, NamedTuple

from tests.installation.joining.park import PREFIX, Operator
from tests.installation.joining.tables import ATTRIBUTE, FIELDS, NAN, Kind, Row, Table, literal
from tests.installation.times import DAY, HOUR

HISTORY_HOURS = 110
STRINGS = (*"aaaaabbbbb", "A", "é.*", "", None)
NUMBERS = (*(quarters / 4 for quarters in range(-3, 20)), NAN, None)
COUNTS = (*range(7), None)
VALUES = {"x": NUMBERS, "n": COUNTS, "note": STRINGS, ATTRIBUTE: STRINGS}
FIRST_ROWS = {Kind.MEASURED: 70, Kind.TREE: 40, Kind.DATED: 5, Kind.UNDATED: 3}  # a reference table has so many per tag
REPEATED_CORRECTION = "has already been applied"
TREE = f"root.{PREFIX}"
TREE_DEVICES = (("a", "a"), ("a", "b"), ("b", "a"), ("b", "A"))


def _oldest_time(operator: Operator, table: Table) -> int:
    """Return the first whole hour whose rows a table accepts, or else that of the history."""
    if table.ttl_ms:
        return (operator.now_ms() - table.ttl_ms) // HOUR * HOUR + HOUR
    return operator.current_hour - HISTORY_HOURS * HOUR


def _draw_time(operator: Operator, rng: Random, table: Table) -> int:
    """Return a whole hour or a time beside it, often the start of a window, or a time of the current one."""
    if table.kind is Kind.UNDATED:
        return 0
    low, now = _oldest_time(operator, table), operator.current_hour
    if table.kind is Kind.DATED and rng.random() < 0.25:
        return now + rng.choice((-400, -400, -400, 2)) * DAY
    time = rng.randrange(rng.choice((low, low, low, now - 3 * HOUR)), now + 2 * HOUR, HOUR)
    if views := list(operator.park.views.values()):
        query = rng.choice(views).query
        windows = rng.choice([query.windows, *(join.windows for join in query.joins if join.windows)])
        time = rng.choice((time, windows.start(time)))
    return max(low, rng.choice((time, time - time % (6 * HOUR)))) + rng.choice((0, 0, 0, 0, 0, 1, -1))


def _draw_tags(rng: Random, table: Table) -> Row:
    if table.kind is Kind.TREE:
        return dict(zip(table.tags, rng.choice(TREE_DEVICES), strict=True))
    return {tag: rng.choice(STRINGS) for tag in table.tags}


def _live_rows(operator: Operator, table: Table) -> list[Row]:
    oldest = _oldest_time(operator, table)
    return [row for row in table.select() if table.is_reference or row["time"] >= oldest]


def _device_path(row: Row) -> str:
    return f"{TREE}.{row['farm']}.{row['turbine']}"


async def insert(operator: Operator, table: Table, rows: Sequence[Row]) -> None:
    """Write rows that all have the same columns. Of those with the same key, only the last is sent."""
    rows = list({table.key_of(row): row for row in rows}.values())
    names = [name for name in (*FIELDS, *table.attributes) if name in rows[0]]
    if table.kind is Kind.TREE:  # it has no rows without values, and no literal for NaN
        name = names[0]
        rows = [row | {name: VALUES[name][0]} if row[name] is None or row[name] is NAN else row for row in rows]
    if ATTRIBUTE in names:  # one value per device
        attributes = {table.key_of(row)[1:]: row[ATTRIBUTE] for row in rows}
        rows = [row | {ATTRIBUTE: attributes[table.key_of(row)[1:]]} for row in rows]
    for row in rows:
        table.write(row)
        if not table.is_reference:
            operator.park.unchecked.inserts.append((table.id, row | {ATTRIBUTE: None}))
        operator.park.note_write(table, *[row["time"]] * (ATTRIBUTE not in names))

    def values(columns: Sequence[str], rows: Sequence[Row]) -> str:
        return ", ".join(f"({', '.join(literal(row[name]) for name in columns)})" for row in rows)

    if table.kind is not Kind.TREE:
        columns = [*table.key_columns, *names]
        listed = ", ".join(f"{{{table.id}_{name}}}" for name in columns)
        await operator.execute(f"INSERT INTO {{{table.id}}} ({listed}) VALUES {values(columns, rows)}")
        return
    for path in dict.fromkeys(map(_device_path, rows)):
        points = values(["time", *names], [row for row in rows if _device_path(row) == path])
        await operator.execute(f"INSERT INTO {path} (time, {', '.join(names)}) VALUES {points}", tables=False)


def draw_rows(operator: Operator, rng: Random, table: Table, count: int, names: Sequence[str]) -> list[Row]:
    keys = [{"time": _draw_time(operator, rng, table)} | _draw_tags(rng, table) for _ in range(count)]
    return [key | {name: rng.choice(VALUES[name]) for name in names} for key in keys]


async def create(operator: Operator, rng: Random, table: Table) -> None:
    columns = [*(f"{tag} TAG" for tag in table.tags), *(f"{name} {kind} FIELD" for name, kind in FIELDS.items())]
    columns = ["since TIME"] * (table.kind is Kind.DATED) + columns + [f"{name} ATTRIBUTE" for name in table.attributes]
    definition = f"{{{table.id}}} ({', '.join(columns)})"
    if table.kind is Kind.TREE:
        await operator.execute(f"CREATE DATABASE {TREE}", "already", tables=False)
        for path in (_device_path({"farm": farm, "turbine": turbine}) for farm, turbine in TREE_DEVICES):
            types = ", ".join(f"{name} {kind}" for name, kind in FIELDS.items())
            await operator.execute(f"CREATE ALIGNED TIMESERIES {path} ({types})", "already", tables=False)
        await operator.execute(f"CREATE VIEW {definition} WITH (TTL='INF') AS {TREE}.**", "already")
    elif table.is_reference:
        await operator.execute(f"CREATE REFERENCE TABLE IF NOT EXISTS {definition}")
    else:
        await operator.execute(f"CREATE TABLE IF NOT EXISTS {definition} WITH (TTL='INF')")
    count = FIRST_ROWS[table.kind] * (1 + len(table.tags) * table.is_reference)
    await insert(operator, table, draw_rows(operator, rng, table, count, [*FIELDS, *table.attributes]))


async def send_rows(operator: Operator, rng: Random, table: Table) -> None:
    """Write new, late and partial rows, and overwrite some."""
    names = [name for name in FIELDS if rng.random() < 0.6] or ["x"]
    names += table.attributes * (rng.random() < 0.15)
    rows = draw_rows(operator, rng, table, rng.choice((1, 1, 2, 8)), names)
    if stored := _live_rows(operator, table):
        rows = [rng.choice((row, row | _key_cells(table, rng.choice(stored)))) for row in rows]
    await insert(operator, table, rows)


def _key_cells(table: Table, row: Row) -> Row:
    return {name: row[name] for name in ("time", *table.tags)}


async def import_again(operator: Operator, rng: Random, table: Table) -> None:
    """Write all rows again, perhaps with one other value."""
    if rows := _live_rows(operator, table):
        if rng.random() < 0.5:
            rng.choice(rows)["n"] = rng.choice(COUNTS)
        await insert(operator, table, rows)


async def change_and_return(operator: Operator, rng: Random) -> None:
    """Change values of a source while a view recomputes its rows, and restore them before its next refresh."""
    park = operator.park
    name, view = rng.choice(list(park.views.items()))
    first, table = park.tables[view.query.first], park.tables[rng.choice(view.query.sources[1:] or view.query.sources)]
    rows = [_key_cells(table, row) | {"x": row["x"], "n": row["n"]} for row in _live_rows(operator, table)]
    rows = [row for row in rows if None not in (row["x"], row["n"])]
    if table.kind is Kind.VIEW or not rows:
        return

    async def change() -> None:
        await asyncio.sleep(rng.uniform(0, rng.choice((0.01, 0.05, 0.3))))
        await insert(operator, table, [row | {"x": 7.5, "n": 9} for row in rows])

    if is_rewritten := first.kind is not Kind.VIEW and rng.random() < 0.7:
        await import_again(operator, rng, first)
    inserts = list(park.unchecked.inserts)
    low = max(view.frozen_before, operator.current_hour - 9 * DAY)
    refresh = operator.refresh(name) if is_rewritten else recompute(operator, name, low)
    await asyncio.gather(refresh, change())
    await insert(operator, table, rows)
    park.unchecked.inserts = inserts


async def recompute(operator: Operator, view: str, low: int) -> None:
    if low < operator.park.views[view].frozen_before:
        operator.park.unchecked.recomputed.add(view)
    await operator.execute(f"REFRESH MATERIALIZED VIEW {{{view}}} WHERE time >= {low}")


class Correction(NamedTuple):
    sql: str
    apply: Callable[[], None]


def _draw_condition(operator: Operator, rng: Random, table: Table, *, of_devices: bool) -> tuple[str, Callable]:
    example = rng.choice(_live_rows(operator, table) or draw_rows(operator, rng, table, 1, FIELDS))
    tests: dict[str, Callable[[Row], Any]] = {}
    for tag in (tag for tag in table.tags if rng.random() < 0.7):
        test = "IS NULL" if example[tag] is None else f"= {literal(example[tag])}"
        tests[f"{{{table.id}_{tag}}} {test}"] = lambda row, tag=tag: row[tag] == example[tag]
    if not of_devices and table.kind is not Kind.UNDATED and (not tests or rng.random() < 0.8):
        low, high = example["time"], example["time"] + rng.choice((0, 0, 4, 20)) * HOUR
        tests[f"{{{table.id}_time}} BETWEEN {low} AND {high}"] = lambda row: low <= row["time"] <= high
    if not of_devices and (not tests or rng.random() < 0.2):
        tests[f"{{{table.id}_n}} > 3"] = lambda row: (row["n"] or 0) > 3
    where = f" WHERE {' AND '.join(tests)}" if tests else ""
    return where, lambda row: all(test(row) for test in tests.values())


def _draw_tree_delete(operator: Operator, rng: Random, table: Table) -> Correction:
    example = rng.choice(_live_rows(operator, table) or draw_rows(operator, rng, table, 1, FIELDS))
    (low, *device), high = table.key_of(example), example["time"] + rng.choice((0, 4, 20)) * HOUR

    def apply() -> None:
        table.rows = {key: row for key, row in table.rows.items() if [*key[1:]] != device or not low <= key[0] <= high}

    return Correction(f"DELETE FROM {_device_path(example)}.* WHERE time >= {low} AND time <= {high}", apply)


def draw_correction(operator: Operator, rng: Random, table: Table) -> Correction:
    """Return a DELETE, a DELETE DEVICES, or an UPDATE of a field or an attribute."""
    if table.kind is Kind.TREE:
        return _draw_tree_delete(operator, rng, table)
    target = rng.choice(("rows", "rows", *FIELDS, *table.attributes * 2, *["devices"] * bool(table.tags)))
    where, selects = _draw_condition(operator, rng, table, of_devices=target in ("devices", ATTRIBUTE))
    value = rng.choice([value for value in VALUES.get(target, ()) if value is not NAN] + [None] * 3)

    def apply() -> None:
        for key in [table.key_of(row) for row in table.select() if target != ATTRIBUTE and selects(row)]:
            if target in FIELDS:
                table.rows[key] = table.rows[key] | {target: value}
            else:
                del table.rows[key]
        for device in list(table.devices) if target in ("devices", ATTRIBUTE) else ():
            if selects(dict(zip(table.tags, device, strict=True))):
                table.devices[device] = value
                if target == "devices":
                    del table.devices[device]

    if target in VALUES:
        return Correction(f"UPDATE {{{table.id}}} SET {{{table.id}_{target}}} = {literal(value)}{where}", apply)
    return Correction(f"DELETE {'DEVICES ' * (target == 'devices')}FROM {{{table.id}}}{where}", apply)


async def send_correction(operator: Operator, table: Table, statement: str) -> None:
    operator.park.note_write(table)
    await operator.execute(statement, REPEATED_CORRECTION, tables=table.kind is not Kind.TREE)


async def correct(operator: Operator, rng: Random, table: Table) -> None:
    correction = draw_correction(operator, rng, table)
    correction.apply()
    await send_correction(operator, table, correction.sql)
