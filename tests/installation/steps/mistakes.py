"""Steps that mistype TTLs and set clocks wrongly. A mistake that is corrected in time must leave no trace."""

from __future__ import annotations

import asyncio
from functools import partial
from random import Random

from tests.installation.installation import Installation
from tests.installation.machines import GRACE_S
from tests.installation.model import Violation
from tests.installation.sessions import until
from tests.installation.side_tables import AGE_MS, UNITS, device_path, pick_side_table
from tests.installation.steps.registry import step
from tests.installation.steps.side_tables import BOTH_ENDS, ERASURE_S
from tests.installation.subjects import Subject
from tests.installation.times import DAY, HOUR

CLOCK_STEPS_MS = (1_826 * DAY, 25 * DAY, 2 * HOUR, -1_826 * DAY, -2 * HOUR)
CLOCK_ERROR_MS_MAX = 5_000
UNCOUNTED_S_MAX = 60  # of a grace period: it advances every 20 s, and not while the cluster is down


async def _let_expiry_run(installation: Installation) -> None:
    await installation.edge.execute("FLUSH")
    await asyncio.sleep(ERASURE_S)


async def _has_true_time(installation: Installation, node: int) -> bool:
    began_ms = installation.now_ms()
    (record,) = await installation.edge.records("SELECT now() AS present", node=node)
    return began_ms - CLOCK_ERROR_MS_MAX < record["present"] < installation.now_ms() + CLOCK_ERROR_MS_MAX


@step(2, changes=Subject.TTL | Subject.SIDE_TABLES, needs=BOTH_ENDS)
async def mistype_side_ttl(installation: Installation, rng: Random) -> None:
    """Give a table, a view, a database or a device far too short a TTL. New rows must still be accepted."""
    edge = installation.edge
    target = rng.choice(("source", "view", "device"))
    table = await pick_side_table(installation, rng)
    unit = rng.choice(UNITS)
    ttl_ms = rng.choice((7 * HOUR, 3 * DAY))  # a still shorter one is refused
    if target == "view":
        statement = f"ALTER MATERIALIZED VIEW cold.{table.name}_hourly SET PROPERTIES TTL="
        await edge.execute(f"{statement}{ttl_ms}")
        correct = partial(edge.execute, f"{statement}'INF'")
    elif target == "device" and table.is_in_tree:
        await edge.execute(f"SET TTL TO {device_path(unit)} {ttl_ms}", tables=False)
        correct = partial(edge.execute, f"UNSET TTL FROM {device_path(unit)}", tables=False)
    else:
        await table.set_ttl(ttl_ms)
        correct = partial(table.set_ttl, table.ttl_ms)

    await asyncio.sleep(rng.uniform(0, 2))
    await table.insert(unit, [0])
    await _let_expiry_run(installation)
    await correct()


@step(changes=Subject.TTL | Subject.SIDE_TABLES, needs=BOTH_ENDS, needs_upgrade=True)
async def omit_ttl_unit(installation: Installation, rng: Random) -> None:
    """Try to give a view or its source a TTL under which no window could be completed."""
    table = await pick_side_table(installation, rng)
    source = f"{'VIEW' if table.is_in_tree else 'TABLE'} cold.{table.name}"
    target = rng.choice((source, f"MATERIALIZED VIEW cold.{table.name}_hourly"))
    await installation.edge.expect_refusal(f"ALTER {target} SET PROPERTIES TTL=365", "root", "with a TTL of 365ms")


async def _is_held_for_undo(installation: Installation, name: str) -> bool:
    """Return whether expired rows of a table are kept, and reported as kept, for a statement on it that has an undo."""
    numbers = (await installation.edge.nodetool("erase-expired", dry_run=True)).get("undo_numbers", ())
    records = await installation.edge.records("SHOW UNDO") if numbers else []
    return any(record["Number"] in numbers and name in record["Statement"] for record in records)


@step(0.5, changes=Subject.TTL | Subject.SIDE_TABLES, needs=BOTH_ENDS, is_simulated=True)
async def outlast_grace(installation: Installation, rng: Random) -> None:
    """Keep a shorter TTL for its whole grace period. A longer one must then bring no row back."""
    table = await pick_side_table(installation, rng)
    await table.shorten_ttl()
    await _let_expiry_run(installation)
    await asyncio.sleep(GRACE_S + UNCOUNTED_S_MAX)
    await table.set_ttl(table.ttl_ms + AGE_MS)
    cutoff = installation.now_ms() - table.ttl_ms
    rows = await installation.edge.select(f"SELECT * FROM cold.{table.name} WHERE time < {cutoff}")
    await table.set_ttl(table.ttl_ms)
    if rows and not await _is_held_for_undo(installation, table.name):
        raise Violation("expired rows are not erased after the grace period", rows)


@step(2, changes=Subject.CLOCKS | Subject.TTL, needs=Subject.TABLE | Subject.MEMBERS, is_simulated=True)
async def step_all_clocks(installation: Installation, rng: Random) -> None:
    cluster = installation.edge.cluster
    step_ms = rng.choice(CLOCK_STEPS_MS)
    installation.note(f"all clocks step by {step_ms // HOUR} h")
    installation.round.clock_step_ms = step_ms
    with cluster.machines.wrong_clocks(cluster.members, step_ms):
        await _let_expiry_run(installation)
    installation.note("the clocks are corrected")
    for node in cluster.members:
        await until("the return to the true time", partial(_has_true_time, installation, node))


@step(changes=Subject.CLOCKS, needs=Subject.CLUSTER | Subject.MEMBERS, nodes_min=2, is_simulated=True)
async def step_one_clock(installation: Installation, rng: Random) -> None:
    """Set one clock wrongly, which must affect none of the concurrent steps."""
    cluster = installation.edge.cluster
    node = rng.choice(cluster.members)
    step_ms = rng.choice(CLOCK_STEPS_MS)
    installation.note(f"the clock of node {node} steps by {step_ms // HOUR} h")
    with cluster.machines.wrong_clocks([node], step_ms):
        for pause in (partial(asyncio.sleep, rng.uniform(0, 1)), partial(_let_expiry_run, installation)):
            await pause()
            if not await _has_true_time(installation, node):
                raise Violation("now() follows one wrong clock", f"on node {node}")
