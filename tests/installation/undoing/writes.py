"""Moves that write rows: those of senders, loads, and restores."""

from __future__ import annotations

import re
from collections.abc import Sequence
from functools import partial
from random import Random

from tests.installation.clients import post_to_rest
from tests.installation.firmware import iso_time
from tests.installation.interfaces import import_file
from tests.installation.model import Key
from tests.installation.sessions import JobRefused, retry
from tests.installation.undoing import effects
from tests.installation.undoing.effects import Rows, Selection
from tests.installation.undoing.model import Entry, Named, Table
from tests.installation.undoing.operator import DATABASE, TREE, UNITS, Operator
from tests.installation.wire import Login, RequestFailed, execute_on_postgres_port, post

VALUES = range(1, 100)
NAMES_UNDO = r"UNDO \d+"  # the refusal of a restore whose target has an available undo
ADD_FIRST = r"To bring them back, first run (.*)"  # the refusal of a merge whose backup has a dropped column


def _draw_rows(operator: Operator, rng: Random, table: Table | None, columns: Sequence[Named], count: int) -> Rows:
    keys = [(time, unit) for time in operator.times for unit in UNITS if not table or time >= table.cutoff]
    return {key: {column: rng.choice(VALUES) for column in columns} for key in sorted(rng.sample(keys, count))}


def _columns(rows: Rows) -> list[str]:
    return [column.name for column in next(iter(rows.values()))]


async def _post_lines(login: Login, table: str, rows: Rows) -> None:
    lines = [
        f"{table},unit={unit} {','.join(f'{column.name}={value}' for column, value in values.items())} {time}"
        for (time, unit), values in rows.items()
    ]
    status, body = await post(login, f"/write?db={DATABASE}&precision=ms", "\n".join(lines).encode())
    if status != 204:
        raise RequestFailed(f"{status}: {body.decode()}", is_final=status < 500 and status != 429)


async def _post_tablet(login: Login, table: str, rows: Rows) -> None:
    names = _columns(rows)
    tablet = {
        "database": DATABASE,
        "table": table,
        "column_names": ["unit", *names],
        "column_categories": ["TAG", *["FIELD"] * len(names)],
        "data_types": ["STRING", *["DOUBLE"] * len(names)],
        "timestamps": [time * login.per_ms for time, _ in rows],
        "values": [[unit, *values.values()] for (_, unit), values in rows.items()],
    }
    await post_to_rest(login, "insertTablet", tablet)


def _described(rows: Rows) -> str:
    return f"({', '.join(_columns(rows))}) {[(*key, *values.values()) for key, values in rows.items()]}"


async def send_rows(operator: Operator, rng: Random, target: Named, rows: Rows) -> None:
    """Write rows that have the same columns as a sender does, which creates the table and the columns that it lacks."""
    if operator.is_tree:
        for unit in sorted({unit for _, unit in rows}):
            own = {key: values for key, values in rows.items() if key[1] == unit}
            points = ", ".join(str((time, *map(float, values.values()))) for (time, _), values in own.items())
            statement = f"INSERT INTO {TREE}.{unit} (time, {', '.join(_columns(rows))}) VALUES {points}"
            await operator.execute(statement, effects.write(target, own))
        return

    post_rows = rng.choice((_post_lines, _post_tablet))
    text = f"{post_rows.__name__[6:]} for {target.name} {_described(rows)}"

    async def attempt() -> None:
        with operator.sessions.refusals.checking("root", text):
            await post_rows(operator.sessions.login("web", "root"), target.name, rows)

    operator.note(f"root: {text}")
    await retry("a write", attempt)
    operator.history.append(Entry(text, effects.write(target, rows)))


async def fill_table(operator: Operator, rng: Random, table: Table) -> None:
    await send_rows(operator, rng, table.named, _draw_rows(operator, rng, table, table.fields, 16))


async def send_readings(operator: Operator, rng: Random) -> None:
    """Send a few rows. The sender may not have learned of a drop."""
    fields = {table.name: [column.name for column in table.fields] for table in operator.tables}
    name = rng.choice([*fields, *operator.lost_fields, *operator.lost_fields])
    known = sorted({*fields.get(name, ()), *operator.lost_fields.get(name, ())})
    if (table := operator.table_named(name)) is None and not operator.is_tree:
        await operator.send(f"CREATE DATABASE IF NOT EXISTS {DATABASE}")
    columns = operator.columns_of(table, rng.sample(known, rng.randint(1, len(known))))
    rows = _draw_rows(operator, rng, table, columns, rng.randint(1, 5))
    await send_rows(operator, rng, table.named if table else operator.new(name), rows)


async def send_same_values(operator: Operator, rng: Random, table: Table) -> None:
    """Write values that are stored already, and that a mistake may have put there."""
    column = rng.choice(table.fields)
    cells = [(key, {column: values[column.id]}) for key, values in table.live_rows.items() if column.id in values]
    if cells:
        await send_rows(operator, rng, table.named, dict(rng.sample(cells, min(len(cells), 4))))


def _delimited(key: Key, values: Sequence[float], separator: str) -> str:
    return separator.join([iso_time(key[0]), key[1], *(str(float(value)) for value in values)]) + "\n"


async def import_rows(operator: Operator, rng: Random, table: Table) -> None:
    columns = rng.sample(table.fields, rng.randint(1, len(table.fields)))
    rows = _draw_rows(operator, rng, table, columns, rng.randint(2, 8))
    lines = [_delimited(key, values.values(), ",") for key, values in rows.items()]
    content = "".join([f"time,unit,{','.join(_columns(rows))}\n", *lines])
    if operator.is_tree:
        target = (f"--device={TREE}", "--device-column=unit")
    else:
        target = (f"--database={DATABASE}", f"--table={table.name}", "--tag=unit")

    async def attempt() -> None:
        await import_file(operator.sessions.login("client", "root"), "readings.csv", content, *target)

    await operator.load(f"import into {table.name} {_described(rows)}", attempt, effects.write(table.named, rows))


async def copy_rows(operator: Operator, rng: Random, table: Table) -> None:
    rows = _draw_rows(operator, rng, table, [rng.choice(table.fields)], rng.randint(2, 8))
    statement = f"COPY {table.name} (time, unit, {', '.join(_columns(rows))}) FROM STDIN"
    content = "".join(_delimited(key, values.values(), "\t") for key, values in rows.items())

    async def attempt() -> None:
        await execute_on_postgres_port(operator.sessions.login("postgres", "root"), DATABASE, statement, content)

    await operator.load(f"{statement} {_described(rows)}", attempt, effects.write(table.named, rows))


async def insert_selected(
    operator: Operator, source: Table, read: Named, target: Table, written: Named, selection: Selection
) -> None:
    """Store the values of one field, increased by 100, in another."""
    selection = selection._replace(test=(read, 0), times=(target.cutoff or operator.times[0], operator.times[-1]))
    selected = selection.rows(operator.history.state, source)
    rows = {key: {written: values[read.id] + 100} for key, values in selected.items()}
    query = f"SELECT time, unit, {read.name} + 100 FROM {DATABASE}.{source.name}{selection.sql}"
    statement = f"INSERT INTO {DATABASE}.{target.name} (time, unit, {written.name}) {query}"
    await operator.load_by(statement, effects.write(target.named, rows))


async def insert_from_query(operator: Operator, rng: Random, table: Table) -> None:
    written, unit = rng.choice(table.fields), rng.choice(UNITS)
    sources = [(other, column) for other in operator.tables for column in other.fields if column != written]
    if not sources:
        return
    source, read = rng.choice(sources)
    if not operator.is_tree:
        await insert_selected(operator, source, read, table, written, Selection(rng.choice((unit, None))))
        return
    selected = Selection(unit, test=(read, 0)).rows(operator.history.state, table)
    if rows := {key: {written: values[read.id]} for key, values in selected.items()}:
        statement = f"SELECT {read.name} INTO {TREE}.{unit}({written.name}) FROM {TREE}.{unit}"
        await operator.load_by(statement, effects.write(table.named, rows))


def _repository(operator: Operator) -> str:
    return f"{operator.sessions.cluster.repository}-{DATABASE}"


async def back_up(operator: Operator, _: Random) -> None:
    await operator.sessions.job("backup", repository=_repository(operator))
    operator.backup = operator.history.snapshot()


def _is_mergeable(saved: Table, table: Table) -> bool:
    """Return whether names and ids match the same columns, and the backup has all rows that the table could show."""
    is_renamed = any(table.columns.get(column_id, name) != name for column_id, name in saved.columns.items())
    return not is_renamed and saved.cutoff <= table.cutoff


async def _run_restore(operator: Operator, **options: object) -> None:
    """Run a restore, after adding the dropped columns that it names. Raises JobRefused if it names an undo."""
    run = partial(operator.sessions.job, "restore", repository=_repository(operator), repeated="exists", **options)
    try:
        await run(refusal=ADD_FIRST if options.get("ignore_undo") else f"{NAMES_UNDO}|{ADD_FIRST}")
    except JobRefused as refusal:
        if (advice := re.search(ADD_FIRST, str(refusal))) is None:
            raise
        operator.counts["refused_merges"] += 1
        await operator.check("a refused merge changes something")
        for statement in advice[1].split("; "):
            await operator.send(statement, "already exists")
        await run()


async def restore(operator: Operator, rng: Random) -> None:
    """Restore a table of the backup, or merge it if its name exists. Mostly insist if that names an undo."""
    if not operator.backup:
        return
    saved = rng.choice(list(operator.backup.values()))
    table = operator.table_named(saved.name)
    # A merge would go to the original table, if that has another name now.
    if table and not (_is_mergeable(saved, table) and operator.history.state.tables.get(saved.id, table) is table):
        return
    if not operator.is_tree:
        await operator.send(f"CREATE DATABASE IF NOT EXISTS {DATABASE}")
    selection = {"database": TREE} if operator.is_tree else {"database": DATABASE, "table": saved.name}
    run = partial(_run_restore, operator, merge=bool(table), **selection)
    try:
        await run()
    except JobRefused as refusal:
        operator.note(f"  {refusal}")
        await operator.check("a refused restore changes something")
        if rng.random() < 0.2:
            return
        await run(ignore_undo=True)
    operator.counts["merges" if table else "restores"] += 1

    target = table.named if table else operator.new(saved.name)
    columns = dict(zip(saved.columns, operator.columns_of(table, list(saved.columns.values())), strict=True))
    rows = {key: {columns[column]: cell for column, cell in values.items()} for key, values in saved.rows.items()}
    if not table:
        operator.history.keep_separate([target])
    # The undo of a merge leaves the columns that it has added, without values.
    text = f"the restore of {saved.name}"
    operator.history.append(Entry(text, effects.create(target, list(columns.values()), saved.cutoff)))
    operator.record(Entry(text, effects.fill(target, rows, saved.attributes), await operator.new_numbers()))
