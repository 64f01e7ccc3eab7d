"""Undoes a statement as an operator would who reads the refusals, and checks each response against the model."""

from __future__ import annotations

import re

from tests.installation.model import Violation
from tests.installation.sessions import retry
from tests.installation.undoing import changes
from tests.installation.undoing.model import Entry, State
from tests.installation.undoing.operator import GUEST, Operator
from tests.installation.wire import RequestFailed

REFUSALS_MAX = 5  # of one undo; each can name another obstacle
FIRST_RUN = re.compile(r"first run ((?:UNDO \d+(?:, and |, | and )?)+)")


async def _send_undo(operator: Operator, number: int) -> tuple[bool, str]:
    """Return whether a statement is undone, and the response. An undo that is incomplete must succeed in the end."""

    async def attempt() -> tuple[bool, str]:
        try:
            return True, await operator.response_to(f"UNDO {number}")
        except RequestFailed as error:
            if not error.is_final or "UNDO can be repeated" in str(error):
                raise
            return False, str(error)

    is_undone, response = await retry("UNDO", attempt)
    operator.note(f"root: UNDO {number}: {response}")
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


async def _try_undo(operator: Operator, entry: Entry) -> str:
    """Return the refusal of an undo, or an empty string if the statement is undone."""
    history, before = operator.history, operator.history.state
    while entry.numbers:
        is_undone, response = await _send_undo(operator, entry.numbers[-1])
        if not is_undone:
            await operator.check("a refused undo changes something")
            return response
        entry.numbers.pop()
    history.remove(entry)
    if not history.state.has_unique_names:
        raise Violation("an undo succeeds although its name has been given to another table or column", entry.text)
    await operator.check("an undo differs from the history without its statement")
    await _check_access(operator, entry, before)
    return ""


async def _vacate_names(operator: Operator, entry: Entry) -> bool:
    """Rename what has the name of a dropped table or column now, and return whether there was any."""
    wanted = operator.history.without(entry)
    dropped = {wanted.resolve(each.id): each.name for each in entry.dropped}
    has_renamed = False
    for table in operator.tables:
        if any(table.name == name for table_id, name in dropped.items() if table_id in wanted.tables):
            await changes.rename_table(operator, table, operator.unused_name("aside"))
            has_renamed = True
        elif same := wanted.tables.get(table.id):
            taken = {name for column_id, name in dropped.items() if column_id in same.columns}
            for column in [column for column in table.fields if column.name in taken]:
                await changes.rename_column(operator, table, column, operator.unused_name("aside"))
                has_renamed = True
    return has_renamed


async def _follow_advice(operator: Operator, entry: Entry, refusal: str) -> bool:
    """Do what a refusal names, except for FORCE, and return whether that was possible."""
    if first_run := FIRST_RUN.search(refusal):
        for number in map(int, re.findall(r"\d+", first_run[1])):
            for other in [other for other in operator.history.entries if number in other.numbers]:
                if other.is_purged or other is entry:
                    raise Violation("a refusal names an undo that cannot help", refusal)
                if not await _undo_with_advice(operator, other):
                    return False
        return True
    if re.search(r"(?i)\brevoke\b", refusal) and operator.grants:
        while operator.grants:
            await changes.revoke(operator, operator.grants[-1])
        return True
    return bool(re.search(r"(?i)\brename\b", refusal)) and await _vacate_names(operator, entry)


async def _undo_with_advice(operator: Operator, entry: Entry) -> bool:
    for _ in range(REFUSALS_MAX):
        if not (refusal := await _try_undo(operator, entry)):
            operator.counts["undone"] += 1
            return True
        operator.counts["refusals"] += 1
        if not await _follow_advice(operator, entry, refusal):
            break
    return False


async def undo(operator: Operator, entry: Entry) -> None:
    """Undo a statement, and count it as `unrecoverable` if it is refused although the advice was followed."""
    if entry.is_purged:
        if not await _try_undo(operator, entry):
            raise Violation("a purged statement is undone", entry.text)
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
