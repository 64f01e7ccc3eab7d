"""Steps that make a destructive mistake and undo it. Afterwards everything must be as if it had never happened."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from tests.installation.firmware import Firmware
from tests.installation.installation import REPEATED_CORRECTION, Installation
from tests.installation.interfaces import INTERFACES
from tests.installation.machines import DISK_RESERVE_BYTES, SPACE_NEWS_S
from tests.installation.model import DOORS, FIELDS, TEMPS, Slip, Violation
from tests.installation.queries import Condition, draw_condition, draw_range, draw_value_test, of_unit
from tests.installation.refusals import NO_COLUMN, NO_LOGIN, NO_PRIVILEGE, NO_SPACE_FOR_UNDO, NO_TABLE
from tests.installation.screens import share_screen
from tests.installation.sessions import retry, until
from tests.installation.side_tables import UNITS, device_path, pick_side_table
from tests.installation.steps.registry import step
from tests.installation.steps.side_tables import BOTH_ENDS
from tests.installation.subjects import Subject
from tests.installation.times import DAY
from tests.installation.undoing.histories import CRASH_SHARE, clean_up, is_in_tree, run_history
from tests.installation.undoing.operator import Operator
from tests.installation.wire import RequestFailed

REACTION_S_MAX = 8.0
WRONG_VALUES = {"temp": -7_777, "door": "oops"}  # no device sends these
STEADY = Subject.TABLE | Subject.CLUSTER | Subject.TTL | Subject.SPACE  # the last two can end an undo
ROW_BYTES = 60_000
LARGE_TABLE_ROWS = DISK_RESERVE_BYTES // 14 // ROW_BYTES  # a node keeps a sixteenth of its reserve in any case
READERS = Subject.CUSTOMER | Subject.ACCOUNTS  # an undo is refused if someone could read more than at the mistake
NEEDING_FORCE = ("nothing was changed: the later statement", "has other values for some of the dropped points")


async def _listed(installation: Installation) -> dict[int, str]:
    rows = await installation.edge.records("SHOW UNDO")
    return {row["Number"]: row["Statement"] for row in rows if row["State"] != "ENDED"}


async def _undo(installation: Installation, number: int) -> None:
    """Repeat an UNDO until it is complete. It is not while the only node with a copy is away.

    Later changes of the same rows are those of devices and other steps, which must stay. That takes FORCE.
    """
    statement = f"UNDO {number}"

    async def attempt() -> None:
        nonlocal statement
        try:
            await installation.edge.execute_once(statement)
        except RequestFailed as error:
            installation.note(f"{statement} fails with {error}")
            if any(reason in str(error) for reason in NEEDING_FORCE) and not statement.endswith("FORCE"):
                statement += " FORCE"
                installation.counts["forced_undos"] += 1
            elif error.is_final and "UNDO can be repeated" not in str(error):
                raise Violation("an UNDO is refused", error) from None
            raise

    installation.note(f"root: {statement}")
    await retry("UNDO", attempt)
    installation.counts["undone"] += 1


@asynccontextmanager
async def _undoing(installation: Installation, rng: Random, beginning: str) -> AsyncIterator[None]:
    """After the block and a pause, undo its statements with this beginning. A resent one has several numbers."""
    earlier = max(await _listed(installation), default=0)
    yield
    await asyncio.sleep(rng.uniform(0, rng.choice((0.1, REACTION_S_MAX))))
    beginning = beginning.format_map(installation.defined.names)
    listed = await _listed(installation)
    for number in sorted(listed, reverse=True):
        if number > earlier and listed[number].startswith(beginning):
            await _undo(installation, number)


async def _record_break(installation: Installation, table: str) -> None:
    await installation.edge.execute("FLUSH LINK up")
    installation.at_center.copies[table].record_break(installation.now_ms(), is_undone=True)
    installation.at_center.has_view_break |= table == "rooms"  # its horizon also protects the rows of its views


def _draw_row_mistake(installation: Installation, rng: Random) -> tuple[str, Condition, Slip]:
    example, times = installation.example(rng), installation.times
    everything = Condition("time >= 0", lambda _: True)
    column = rng.choice(FIELDS)
    value = rng.choice((WRONG_VALUES[column], None))
    return rng.choice(
        (
            ("DELETE FROM {table}", rng.choice((everything, draw_range(rng, times, example))), Slip()),
            ("DELETE FROM {table}", draw_value_test(rng, times, example), Slip()),
            ("DELETE DEVICES FROM {table}", of_unit(example.unit), Slip()),
            ("UPDATE {table} SET model = 'wrong'", of_unit(example.unit), Slip()),
            *[
                (
                    f"UPDATE {{table}} SET {{{column}}} = {'NULL' if value is None else repr(value)}",
                    rng.choice((everything, draw_condition(rng, times, example))),
                    Slip(column, value),
                )
            ]
            * 2,
        )
    )


async def _overwrite(installation: Installation, rng: Random, unit: str, user: str) -> None:
    """Send other values for a few stored rows of a unit whose device is not writing them."""
    rows = [row for row in installation.rows if row.unit == unit and row.time >= installation.round.writable_from]
    rows = [row._replace(temp=rng.choice(TEMPS), door=rng.choice((*DOORS, None))) for row in rows[:3]]
    rows.append(installation.late_row(rng, unit))
    await installation.deliver(rows, user, INTERFACES["tablet"], Firmware())


@step(
    3,
    changes=Subject.UNDO | Subject.OVERWRITES | Subject.ATTRIBUTES,
    needs=STEADY | READERS | Subject.COLUMNS | Subject.FROZEN,
    needs_upgrade=True,
)
async def undo_correction(installation: Installation, rng: Random) -> None:
    head, condition, slip = _draw_row_mistake(installation, rng)
    if head.startswith("DELETE"):
        installation.at_center.range_deletes.append(condition)
    with installation.table.reverting(slip):
        async with _undoing(installation, rng, head):
            statement, user = f"{head} WHERE {condition.sql}", rng.choice(("root", "clerk"))
            await installation.edge.execute(statement, user, repeated=REPEATED_CORRECTION)
            await _overwrite(installation, rng, installation.example(rng).unit, "clerk")


@step(
    3,
    changes=Subject.UNDO | Subject.TABLE | Subject.COLUMNS | Subject.VIEWS | Subject.SIDE_TABLES,
    needs=STEADY | READERS | Subject.LINK | Subject.CENTER,
    needs_upgrade=True,
)
async def undo_drop(installation: Installation, rng: Random) -> None:
    """Drop something that the devices or the readers need. The administrator's tablets may create it again."""
    edge = installation.edge
    column = f"ALTER TABLE {{table}} DROP COLUMN IF EXISTS {{{rng.choice(FIELDS)}}}"
    of_rows = ("DROP TABLE IF EXISTS {table}", "DROP DATABASE IF EXISTS cold", column)
    view = f"DROP MATERIALIZED VIEW IF EXISTS cold.{rng.choice(list(installation.defined.views))}"
    statement = rng.choice((*of_rows, *of_rows, view, "DROP VIEW IF EXISTS cold.saved"))
    with (
        edge.refusals.predicting(NO_TABLE, NO_COLUMN, keeps_messages=True),
        installation.table.reverting(Slip()),
    ):
        async with _undoing(installation, rng, statement):
            await edge.execute(statement)
            # A new table would inherit a short TTL of its database, and refuse late rows.
            has_short_ttl = (installation.defined.default_ttls_ms["cold"] or DAY) < DAY
            if is_replaced := statement in of_rows[has_short_ttl:] and rng.random() < 0.6:
                await edge.execute("CREATE DATABASE IF NOT EXISTS cold")
                await _overwrite(installation, rng, installation.example(rng).unit, "root")
    if is_replaced:
        await _record_break(installation, "rooms")


@step(changes=Subject.UNDO | Subject.ACCOUNTS, needs=Subject.CLUSTER | Subject.TABLE | Subject.TTL, needs_upgrade=True)
async def undo_account(installation: Installation, rng: Random) -> None:
    units = list(installation.sites)
    statement = rng.choice(("DROP ROLE devices", f"DROP USER {rng.choice(units)}"))
    with installation.edge.refusals.predicting(NO_LOGIN, NO_PRIVILEGE, users=units, keeps_messages=True):
        async with _undoing(installation, rng, statement):
            await installation.edge.execute(statement, repeated="not exist")
    await share_screen(installation, rng)  # a step of its own would need more seeds for all pairs


@step(2, changes=Subject.UNDO | Subject.SIDE_TABLES, needs=STEADY | READERS | BOTH_ENDS, needs_upgrade=True)
async def undo_in_tree(installation: Installation, rng: Random) -> None:
    """Delete points, series or the database of the tree, and write rows that create them again with other types."""
    table = await pick_side_table(installation, rng, "grid")
    device = device_path(unit := rng.choice(UNITS))
    statement = rng.choice((f"DELETE FROM {device}.*", f"DELETE TIMESERIES {device}.*", "DELETE DATABASE root.grid"))
    async with _undoing(installation, rng, statement):
        await installation.edge.execute(statement, tables=False, repeated="not exist")
        if rng.random() < 0.7:
            stored = [row for row in table.rows.live.values() if row.unit == unit]
            for row in stored[:1]:
                await table.write([row._replace(temp=rng.choice(TEMPS))])
            await table.insert(unit, [0])
    if "DATABASE" in statement:
        await _record_break(installation, "grid")


@step(
    changes=Subject.UNDO | Subject.SPACE,
    needs=STEADY | READERS | Subject.MEMBERS | Subject.CENTER | Subject.BACKUP,
    is_simulated=True,
)
async def lose_undo_for_space(installation: Installation, rng: Random) -> None:
    """Fill the disks to just above their reserve. A large drop must become final, but not a small one."""
    edge = installation.edge
    await edge.execute("CREATE DATABASE IF NOT EXISTS scratch")
    numbers = {}
    for table, row_count in (("small", 1), ("large", LARGE_TABLE_ROWS)):
        await edge.execute(f"CREATE TABLE IF NOT EXISTS scratch.{table} (content TEXT)")
        for time in range(installation.start_ms, installation.start_ms + row_count):
            content = base64.b64encode(rng.randbytes(ROW_BYTES)).decode()
            await edge.execute(f"INSERT INTO scratch.{table} (time, content) VALUES ({time}, '{content}')")
        await edge.execute("FLUSH")
        await edge.execute(drop := f"DROP TABLE IF EXISTS scratch.{table}")
        numbers[table] = max(number for number, text in (await _listed(installation)).items() if text == drop)

    async def has_large_drop_ended() -> bool:
        for disk in disks:  # other steps free and use space
            disk.capacity = disk.used_bytes + 11 * DISK_RESERVE_BYTES // 10
        return numbers["large"] not in await _listed(installation)

    disks = [edge.cluster.machines.disk(node) for node in edge.cluster.members]
    installation.counts["shortages"] += 1
    with edge.refusals.predicting(NO_SPACE_FOR_UNDO):
        await until("the eviction of what was kept", has_large_drop_ended)
        for disk in disks:
            disk.capacity = None
        await asyncio.sleep(SPACE_NEWS_S)
    await _undo(installation, numbers["small"])
    await edge.execute("DROP DATABASE IF EXISTS scratch")


@step(2, changes=Subject.UNDO | Subject.ACCOUNTS | Subject.BACKUP, needs=STEADY, needs_upgrade=True)
async def undo_in_any_order(installation: Installation, rng: Random) -> None:
    """Run a history of mistakes, repairs and undos on a database of its own."""
    seed = rng.randrange(1_000_000)
    operator = Operator(installation.edge, installation.note, installation.counts, is_tree=is_in_tree(seed))
    # The faults of other steps strike early in a round, and would miss most moves.
    may_crash = Subject.AVAILABILITY not in installation.round.changes and rng.random() < 0.5
    await run_history(operator, seed, crash_share=CRASH_SHARE * may_crash)
    await clean_up(operator)


@step(needs=Subject.UNDO | Subject.TABLE, needs_upgrade=True)
async def purge_undo(installation: Installation, _: Random) -> None:
    await installation.edge.execute("PURGE UNDO ON DATABASE cold")
    await installation.edge.execute("PURGE UNDO")
