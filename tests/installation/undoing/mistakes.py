"""Moves that delete, change, drop or rename something, and those that let time take its course."""

from __future__ import annotations

from random import Random

from tests.installation.times import cutoff_before
from tests.installation.undoing import changes, effects, writes
from tests.installation.undoing.effects import Selection
from tests.installation.undoing.model import ATTRIBUTE, Named, Table
from tests.installation.undoing.operator import DATABASE, GUEST, GUESTS, TREE, UNITS, Grant, Operator


def _draw_selection(operator: Operator, rng: Random, table: Table, tested_share: float = 0) -> Selection:
    low, high = sorted(rng.choices(operator.times, k=2))
    test = (rng.choice(table.fields), rng.choice(writes.VALUES)) if rng.random() < tested_share else None
    return Selection(rng.choice((None, *UNITS)), rng.choice((None, (low, high), (low, high))), test)


def _clear(table: Table, selection: Selection, column: Named) -> effects.Effect:
    return effects.update(table.named, selection, column, lambda _: None)


async def delete_rows(operator: Operator, rng: Random, table: Table) -> None:
    selection = _draw_selection(operator, rng, table, 0.3)
    statement = f"DELETE FROM {DATABASE}.{table.name}{selection.sql}"
    await operator.destroy(statement, effects.delete(table.named, selection))


async def delete_device(operator: Operator, rng: Random, table: Table) -> None:
    selection = Selection(rng.choice(UNITS))
    statement = f"DELETE DEVICES FROM {DATABASE}.{table.name}{selection.sql}"
    await operator.destroy(statement, effects.delete(table.named, selection, with_devices=True))


async def update_field(operator: Operator, rng: Random, table: Table) -> None:
    selection = _draw_selection(operator, rng, table, 0.3)
    column, source, constant = rng.choice(table.fields), rng.choice(table.fields), rng.choice(writes.VALUES)
    forms = {"NULL": lambda _: None, str(constant): lambda _: constant}
    if source != column:  # so that it can run twice
        forms[f"{source.name} * 2"] = lambda cell: cell(source) and cell(source) * 2
    text, value = rng.choice(list(forms.items()))
    statement = f"UPDATE {DATABASE}.{table.name} SET {column.name} = {text}{selection.sql}"
    await operator.destroy(statement, effects.update(table.named, selection, column, value))


async def update_attribute(operator: Operator, rng: Random, table: Table) -> None:
    if table.has_attribute and (units := sorted({unit for _, unit in table.live_rows})):
        unit, value = rng.choice(units), rng.choice(("old", "new"))
        statement = f"UPDATE {DATABASE}.{table.name} SET {ATTRIBUTE} = '{value}' WHERE unit = '{unit}'"
        await operator.destroy(statement, effects.set_attribute(table.named, unit, value))


async def delete_points(operator: Operator, rng: Random, table: Table) -> None:
    """Delete points or series of the tree."""
    selection, column = _draw_selection(operator, rng, table), rng.choice((None, *table.fields))
    pattern = f"{TREE}.{selection.unit or '*'}.{column.name if column else '*'}"
    effect = _clear(table, selection, column) if column else effects.delete(table.named, selection)
    statement = f"DELETE FROM {pattern}{selection._replace(unit=None).sql}"
    rows = selection.rows(operator.history.state, table).values()
    if not selection.times and any(not column or column.id in values for values in rows) and rng.random() < 0.7:
        statement = f"DELETE TIMESERIES {pattern}"
    await operator.destroy(statement, effect, repeated="not exist")


def _set_aside_if_renamed(operator: Operator, table: Table) -> None:
    """An interim table that is dropped under another name is no obstacle to the undo of the earlier drop."""
    if table.name != table.first_name:
        operator.history.set_aside(table.named)


def _keep_senders(operator: Operator, table: Table) -> None:
    operator.lost_fields[table.name] = [column.name for column in table.fields]


async def drop_table(operator: Operator, _: Random, table: Table) -> None:
    _keep_senders(operator, table)
    _set_aside_if_renamed(operator, table)
    statement = f"DELETE DATABASE {TREE}" if operator.is_tree else f"DROP TABLE IF EXISTS {DATABASE}.{table.name}"
    await operator.destroy(statement, effects.drop_tables([table.named]), table.named, repeated="not exist")


async def drop_database(operator: Operator, _: Random, __: Table) -> None:
    for table in operator.tables:
        _keep_senders(operator, table)
        _set_aside_if_renamed(operator, table)
    dropped = [table.named for table in operator.tables]
    effect = effects.drop_tables(dropped, with_view=not operator.history.state.view.is_dropped)
    await operator.destroy(f"DROP DATABASE IF EXISTS {DATABASE}", effect, *dropped)


async def drop_column(operator: Operator, rng: Random, table: Table) -> None:
    if len(table.fields) > 1:
        _keep_senders(operator, table)
        column = rng.choice(table.fields)
        statement = f"ALTER TABLE {DATABASE}.{table.name} DROP COLUMN IF EXISTS {column.name}"
        await operator.destroy(statement, effects.drop_column(table.named, column), column)


async def drop_view(operator: Operator, _: Random) -> None:
    if not operator.history.state.view.is_dropped:
        statement = f"DROP MATERIALIZED VIEW IF EXISTS {DATABASE}.hourly"
        await operator.destroy(statement, effects.drop_tables((), with_view=True))


async def create_table(operator: Operator, name: str, columns: list[str], cutoff: int = 0) -> Table:
    target, named = operator.new(name), operator.columns_of(None, columns)
    ttl = f"TTL={operator.now_ms() - cutoff_before(cutoff)}"
    statement = f"CREATE DATABASE {TREE}" + f" WITH {ttl}" * bool(cutoff)
    if not operator.is_tree:
        await operator.send(f"CREATE DATABASE IF NOT EXISTS {DATABASE}")
        listed = ", ".join(f"{column} {'ATTRIBUTE' if column == ATTRIBUTE else 'DOUBLE'}" for column in columns)
        statement = f"CREATE TABLE {DATABASE}.{name} (unit TAG, {listed})" + f" WITH ({ttl})" * bool(cutoff)
    await operator.execute(statement, effects.create(target, named, cutoff), "already")
    return operator.table_named(name)


async def create_again(operator: Operator, rng: Random) -> None:
    """Create a dropped table by hand, so that its senders can go on. It may get a TTL that it did not have."""
    if missing := [name for name in operator.lost_fields if not operator.table_named(name)]:
        name = rng.choice(missing)
        await create_table(operator, name, operator.lost_fields[name], rng.choice((0, operator.hours[2])))


async def migrate(operator: Operator, rng: Random, table: Table) -> None:
    """Copy a field into a new table, and put that in the place of the old one."""
    column = rng.choice(table.fields)
    copy = await create_table(operator, operator.unused_name("copy"), [column.name])
    await writes.insert_selected(operator, table, column, copy, copy.fields[0], Selection())
    if rng.random() < 0.7:
        await drop_table(operator, rng, table)
        await changes.rename_table(operator, copy, table.name)


async def rename(operator: Operator, rng: Random, table: Table) -> None:
    """Rename a table or a field. The field may get the name of a dropped one."""
    if rng.random() < 0.5:
        await changes.rename_table(operator, table, operator.unused_name("table"))
        return
    lost = [name for name in operator.lost_fields.get(table.name, ()) if name not in table.columns.values()]
    await changes.rename_column(operator, table, rng.choice(table.fields), [*lost, operator.unused_name("field")][0])


async def change_grant(operator: Operator, rng: Random) -> None:
    if operator.grants and rng.random() < 0.3:
        await changes.revoke(operator, rng.choice(operator.grants))
        return
    names = [] if operator.is_tree else [*operator.lost_fields, *(table.name for table in operator.tables)]
    holder = rng.choice((f"USER {GUEST}", f"ROLE {GUESTS}"))
    await changes.give(operator, Grant(holder, rng.choice(("", *names)), rng.choice(("", "", *UNITS))))


async def expire(operator: Operator, rng: Random, table: Table) -> None:
    """Shorten the TTL of a table, and perhaps erase its expired rows at once."""
    state = operator.history.state
    hours = [hour for hour in operator.hours[1:3] if hour > table.cutoff]
    if not hours or _may_be_merged(operator, table):
        return
    if state.view and state.view.table_id == table.id and not state.view_source:  # the view would have a gap
        return
    ttl_ms = operator.now_ms() - cutoff_before(hour := rng.choice(hours))
    statement = f"ALTER TABLE {DATABASE}.{table.name} SET PROPERTIES TTL={ttl_ms}"
    statement = f"SET TTL TO {TREE} {ttl_ms}" if operator.is_tree else statement
    await operator.execute(statement, effects.expire(table.named, hour))
    if rng.random() < 0.5:
        operator.note("nodetool erase-expired")
        await operator.sessions.nodetool("erase-expired")


def _may_be_merged(operator: Operator, table: Table) -> bool:
    """Return whether a table has the name of one whose drop can be undone. Which TTL would then apply is left open."""
    drops = [entry for entry in operator.history.entries if not entry.is_purged]
    return any(dropped.name == table.name for entry in drops for dropped in entry.dropped)


async def freeze(operator: Operator, rng: Random) -> None:
    if operator.history.state.view_source:
        hour = rng.choice(operator.hours[1:])
        await operator.refresh_view()
        statement = f"ALTER MATERIALIZED VIEW {DATABASE}.hourly FREEZE BEFORE {hour}"
        await operator.execute(statement, lambda state: state.freeze(hour))


async def compact(operator: Operator, rng: Random) -> None:
    await operator.send("FLUSH")
    if rng.random() < 0.5:
        await operator.sessions.execute("MERGE", tables=False)
