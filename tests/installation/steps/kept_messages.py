"""Steps after which MQTT messages wait for a repair, and that repair."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from tests.installation.checks import Reader
from tests.installation.installation import Installation
from tests.installation.sessions import retry
from tests.installation.steps.backups import DEFINITIONS, restore_cluster
from tests.installation.steps.definitions import REACTION_S_MAX
from tests.installation.steps.registry import Subject, step
from tests.installation.wire import publish

FIRMWARE_READINGS = 3


async def repair_and_replay(installation: Installation) -> None:
    """Store all waiting readings at the end of a round. Messages with an old name need that name for a moment."""
    await installation.replay()
    while installation.renames:
        undo, repeat = installation.renames.pop()
        await installation.edge.execute(undo)
        await installation.replay()
        await installation.edge.execute(repeat)
    await installation.edge.execute("DISCARD MQTT MESSAGES")  # forged ones; the model would miss any other
    while installation.waiting:
        installation.table.replay(installation.waiting.pop())


@step(changes=Subject.ACCOUNTS, needs=Subject.TABLE | Subject.COLUMNS, needs_upgrade=True)
async def grant_late(installation: Installation, rng: Random) -> None:
    """Leave the devices only a grant on the wrong table for a while."""
    edge = installation.edge
    with installation.refusing():
        await edge.execute("GRANT INSERT ON TABLE cold.mistyped TO ROLE devices")
        await edge.execute("REVOKE INSERT ON TABLE {table} FROM ROLE devices")
        await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))
        await installation.admit_devices()
    await installation.replay()


@asynccontextmanager
async def _new_field(installation: Installation, rng: Random) -> AsyncIterator[None]:
    """Publish readings with an unknown field to a table of their own. After the block, add it and check them."""
    edge = installation.edge
    for statement in (
        "CREATE DATABASE IF NOT EXISTS pilot",
        "CREATE TABLE IF NOT EXISTS pilot.air (unit TAG, temp DOUBLE)",
        "GRANT INSERT ON TABLE pilot.air WHERE unit = current_user TO ROLE devices",
        "CREATE OR REPLACE MQTT RULE air TOPIC 'air/{{unit}}' INTO pilot.air WITH (time='t')",
    ):
        await edge.execute(statement)
    readings = [(installation.start_ms + offset, rng.random(), rng.random()) for offset in range(FIRMWARE_READINGS)]
    objects = [json.dumps({"t": time, "temp": temp, "co2": co2}) for time, temp, co2 in readings]
    lines = [f"air,unit=mqtt_lines temp={temp},co2={co2} {time}" for time, temp, co2 in readings]
    await retry("a new field", lambda: publish(edge.login("mqtt", "mqtt_rule"), "air/mqtt_rule", objects))
    await retry("a new field", lambda: publish(edge.login("mqtt", "mqtt_lines"), "pilot/mqtt_lines", lines))

    with installation.refusing("pilot"):
        yield
    await edge.execute("ALTER TABLE pilot.air ADD COLUMN IF NOT EXISTS co2 DOUBLE")
    await installation.replay()
    await Reader("the table with a new field", edge, rng).expect("SELECT time, temp, co2 FROM pilot.air", readings * 2)
    await edge.execute("DROP MQTT RULE IF EXISTS air")
    await edge.execute("DROP DATABASE IF EXISTS pilot")


@step(changes=Subject.ACCOUNTS, needs=Subject.CLUSTER, needs_upgrade=True)
async def send_new_field(installation: Installation, rng: Random) -> None:
    async with _new_field(installation, rng):
        await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))


@step(0.5, changes=Subject.BACKUP | Subject.TABLE | Subject.CLUSTER, needs=DEFINITIONS, needs_upgrade=True)
async def restore_waiting_messages(installation: Installation, rng: Random) -> None:
    async with _new_field(installation, rng):
        installation.backup = None
        await restore_cluster(installation, rng)
        installation.backup = None  # no later step may bring these messages back
