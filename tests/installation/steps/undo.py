"""Steps that make a destructive mistake and undo it. Afterwards everything must be as if it had never happened."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from iotdb_cluster.cluster.maintenance import undo_eviction as eviction
from tests.installation.firmware import Firmware
from tests.installation.installation import REPEATED_CORRECTION, Installation
from tests.installation.interfaces import INTERFACES
from tests.installation.machines import DISK_RESERVE_BYTES
from tests.installation.model import DOORS, FIELDS, TEMPS, Slip, Violation
from tests.installation.queries import Condition, draw_condition, draw_range, draw_value_test, of_unit
from tests.installation.refusals import NO_COLUMN, NO_LOGIN, NO_PRIVILEGE, NO_TABLE
from tests.installation.screens import share_screen
from tests.installation.sessions import retry
from tests.installation.side_tables import UNITS, device_path, pick_side_table
from tests.installation.steps.registry import step
from tests.installation.steps.side_tables import BOTH_ENDS
from tests.installation.subjects import Subject
from tests.installation.times import DAY
from tests.installation.wire import RequestFailed

REACTION_S_MAX = 8.0
REPORT_S = 5.0
WRONG_VALUES = {"temp": -7_777, "door": "oops"}  # no device sends these, so an undo can tell them from later writes
STEADY = Subject.TABLE | Subject.CLUSTER | Subject.TTL | Subject.SPACE  # the last two can end an undo


async def _listed(installation: Installation) -> dict[int, str]:
    rows = await installation.edge.records("SHOW UNDO")
    return {row["Number"]: row["Statement"] for row in rows if row["State"] != "ENDED"}


async def _undo(installation: Installation, number: int) -> None:
    """Repeat an UNDO until it is complete. It is not while the only node with a copy is away."""

    async def attempt() -> None:
        try:
            await installation.edge.execute_once(f"UNDO {number}")
        except RequestFailed as error:
            installation.note(f"UNDO {number} fails with {error}")
            if error.is_final and "UNDO can be repeated" not in str(error):
                raise Violation("an UNDO is refused", error) from None
            raise

    installation.note(f"root: UNDO {number}")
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
    needs=STEADY | Subject.COLUMNS | Subject.FROZEN,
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
    needs=STEADY | Subject.ACCOUNTS | Subject.LINK | Subject.CENTER,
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


@step(2, changes=Subject.UNDO | Subject.SIDE_TABLES, needs=STEADY | BOTH_ENDS, needs_upgrade=True)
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
    needs=STEADY | Subject.MEMBERS | Subject.CENTER | Subject.BACKUP,
    is_simulated=True,
)
async def lose_undo_for_space(installation: Installation, rng: Random) -> None:
    """Fill a disk to just above its reserve. A drop that keeps little must stay, while the devices keep writing."""
    edge = installation.edge
    await edge.execute("CREATE DATABASE IF NOT EXISTS scratch")
    await edge.execute("CREATE TABLE IF NOT EXISTS scratch.notes (v INT32)")
    await edge.execute("DROP DATABASE IF EXISTS scratch")
    disk = edge.cluster.machines.disk(rng.choice(edge.cluster.members))
    disk.capacity = disk.used_bytes + 5 * DISK_RESERVE_BYTES // 4
    await asyncio.sleep((eviction.PATIENCE_MS + 2 * eviction.ROUND_MS) / 1000)
    disk.capacity = None
    if not any("scratch" in text for text in (await _listed(installation)).values()):
        raise Violation("a shortage of space has ended an undo that costs nothing", await _listed(installation))
    await asyncio.sleep(REPORT_S)  # until the other nodes know that there is room again


@step(needs=Subject.UNDO, needs_upgrade=True)
async def purge_undo(installation: Installation, _: Random) -> None:
    await installation.edge.execute("PURGE UNDO")
