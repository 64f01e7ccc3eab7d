"""Undoes a statement as an operator would who reads the refusals, and checks each response against the model."""

from __future__ import annotations

import re
from random import Random

from tests.installation.model import Violation
from tests.installation.sessions import retry
from tests.installation.undoing import changes, effects, mistakes
from tests.installation.undoing.model import Entry, Named, State
from tests.installation.undoing.operator import DATABASE, GUEST, TREE, Operator
from tests.installation.wire import RequestFailed

REFUSALS_MAX = 6  # of one undo; each can name another obstacle
UNDO_FIRST = re.compile(r"[Ff]irst run ((?:UNDO \d+(?: and )?)+)")
RENAME_FIRST = re.compile(
    rf"[Ff]irst run ALTER TABLE {DATABASE}\.(?P<table>\w+) RENAME (COLUMN (?P<column>\w+) )?TO (?P<name>\w+)"
)
NEWER_POINTS = "has other values for some of the dropped points"


async def _send_undo(operator: Operator, statement: str) -> tuple[bool, str]:
    """Return whether a statement is undone, and the response. An undo that is incomplete must succeed in the end."""

    async def attempt() -> tuple[bool, str]:
        try:
            return True, await operator.response_to(statement)
        except RequestFailed as error:
            if not error.is_final or "UNDO can be repeated" in str(error):
                raise
            return False, str(error)

    is_undone, response = await retry("UNDO", attempt)
    operator.note(f"root: {statement}: {response}")
    return is_undone, response


async def _check_access(operator: Operator, entry: Entry, before: State) -> None:
    """Check that the guest can read no returned value that it could not read when the statement ran."""
    state = operator.history.state
    present = {(state.resolve(table), key, state.resolve(column), cell) for table, key, column, cell in before.cells()}
    allowed = {(state.resolve(table), unit) for table, unit in entry.readable}
    secret = {cell[:2] for cell in set(state.cells()) - present if (cell[0], cell[1][1]) not in allowed}
    for table_id in sorted({table_id for table_id, _ in secret}) if operator.grants else ():
        name = state.tables[table_id].name
        if leaked := [key for key in await operator.read(name, GUEST) if (table_id, key) in secret]:
            raise Violation("an undo gives a user rows that it could not read", f"{name}: {leaked}")


def _record_replacements(operator: Operator, position: int, before: State, numbers: list[int]) -> None:
    """Record the writes since a drop that have replaced dropped values. An undo makes them a statement of their own."""
    history = operator.history
    older = history.replay(entry.effect for entry in history.entries[:position])
    replaced = []
    for table_id, key, column_id, value in before.cells():
        table, column = older.tables.get(older.resolve(table_id)), older.resolve(column_id)
        if table and column != column_id and table.rows.get(key, {}).get(column, value) != value:
            replaced.append((table.named, key, Named(column, table.columns[column])))
    keep, put_back = effects.keep_and_put_back(replaced)
    history.entries.insert(position, Entry("", keep))
    operator.record(Entry("the writes that have replaced dropped values", lambda _: None, numbers, absence=put_back))


async def _try_undo(operator: Operator, entry: Entry, option: str = "") -> str:
    """Return the refusal of an undo, or an empty string if the statement is undone."""
    history, before = operator.history, operator.history.state
    while entry.numbers:
        is_undone, response = await _send_undo(operator, f"UNDO {entry.numbers[-1]}{option}")
        if not is_undone:
            await operator.check("a refused undo changes something")
            return response
        entry.numbers.pop()
    position = history.remove(entry)
    if not history.state.has_unique_names:
        raise Violation("an undo succeeds although its name has been given to another table or column", entry.text)
    await operator.check("an undo differs from the history without its statement")
    await _check_access(operator, entry, before)
    if entry.dropped and (numbers := await operator.new_numbers()):
        _record_replacements(operator, position, before, numbers)
    return ""


async def _undo_first(operator: Operator, entry: Entry, numbers: list[int]) -> bool:
    for number in numbers:
        for other in [other for other in operator.history.entries if number in other.numbers]:
            if other.is_purged or other is entry:
                raise Violation("a refusal names an undo that cannot help", number)
            if not await _undo_with_advice(operator, other):
                return False
    return True


async def _rename(operator: Operator, advice: re.Match[str], *, sets_aside: bool) -> None:
    table = operator.table_named(advice["table"])
    (column,) = operator.columns_of(table, [advice["column"]]) if advice["column"] else [None]
    if sets_aside:
        operator.history.set_aside(column or table.named)
    else:
        operator.history.offer_for_merging(column or table.named)
    if column:
        await changes.rename_column(operator, table, column, advice["name"])
    else:
        await changes.rename_table(operator, table, advice["name"])


async def _follow_advice(operator: Operator, entry: Entry, refusal: str) -> bool:
    """Run the statements that a refusal names, except for FORCE, and return whether that was possible."""
    if advice := UNDO_FIRST.search(refusal):
        return await _undo_first(operator, entry, list(map(int, re.findall(r"\d+", advice[1]))))
    if advice := RENAME_FIRST.search(refusal):
        await _rename(operator, advice, sets_aside="To merge them" not in refusal)
    elif f"First run DELETE DATABASE {TREE}" in refusal:
        operator.history.keep_separate([operator.tables[0].named])
        await mistakes.drop_table(operator, Random(0), operator.tables[0])
    elif re.search(r"(?i)\brevoke\b", refusal) and operator.grants:
        while operator.grants:
            await changes.revoke(operator, operator.grants[-1])
    else:
        return False
    return True


async def _undo_with_advice(operator: Operator, entry: Entry) -> bool:
    """Return whether a statement is undone. One that takes FORCE only to let newer points win counts as refused."""
    for _ in range(REFUSALS_MAX):
        if not (refusal := await _try_undo(operator, entry)):
            operator.counts["undone"] += 1
            return True
        operator.counts["refusals"] += 1
        if not await _follow_advice(operator, entry, refusal):
            break
    if NEWER_POINTS in refusal:
        await _try_undo(operator, entry, " FORCE")
    return False


def _would_merge_restored_tree(operator: Operator, entry: Entry) -> bool:
    """Return whether the original of a restored and dropped database is back. No history has both under one name."""
    if not (operator.is_tree and entry.dropped and operator.tables):
        return False
    state = operator.history.state
    dropped_id = state.resolve(entry.dropped[0].id)
    return dropped_id in state.separate and operator.tables[0].id < dropped_id


async def undo(operator: Operator, entry: Entry) -> None:
    """Undo a statement, and count it as `unrecoverable` if it is refused although the advice was followed."""
    if entry.is_purged:
        if not await _try_undo(operator, entry):
            raise Violation("a purged statement is undone", entry.text)
        return
    if _would_merge_restored_tree(operator, entry):
        return
    if ended := set(entry.numbers) - set(await operator.available_numbers()):
        raise Violation("an undo has ended early", f"{sorted(ended)}: {entry.text}")
    operator.counts["wanted_undos"] += 1
    operator.counts["unrecoverable"] += not await _undo_with_advice(operator, entry)


async def purge(operator: Operator, entry: Entry) -> None:
    """End the undo of a statement. If that is a drop, the operator has given up what it dropped."""
    for number in entry.numbers:
        await operator.send(f"PURGE UNDO {number}", "no longer")
    entry.is_purged = True
    operator.history.keep_separate(entry.dropped)
