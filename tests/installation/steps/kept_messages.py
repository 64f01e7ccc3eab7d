"""Steps after which MQTT messages wait for a repair, and that repair."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from random import Random

from tests.installation.accounts import Accounts
from tests.installation.installation import REPEATED_CORRECTION, Installation
from tests.installation.model import Violation
from tests.installation.readers import Reader, check_changing_rows
from tests.installation.refusals import NO_PRIVILEGE
from tests.installation.sessions import retry
from tests.installation.set_up import define_rule
from tests.installation.steps.backups import DEFINITIONS, restore_cluster
from tests.installation.steps.definitions import REACTION_S_MAX
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.installation.wire import publish, publish_exactly_once

PILOT_TIMES = 4  # few, so that messages correct each other
PILOT_UNITS = ("mqtt_lines", "mqtt_rule")
Cells = dict[tuple[int, str], tuple[float, float]]  # both fields of the pilot's table, by time and unit


async def _discard(installation: Installation, selection: str) -> None:
    await installation.edge.execute(f"DISCARD MQTT MESSAGES {selection}".strip(), repeated=REPEATED_CORRECTION)


async def repair_and_replay(installation: Installation) -> None:
    """Store all waiting readings at the end of a round. Messages with an old name need that name for a moment."""
    this_round = installation.round
    if this_round.waiting:
        await check_changing_rows(installation, "root")  # no other reading may need the replay
        await installation.replay()
        for undo, repeat in this_round.renames:
            await installation.edge.execute(undo)
            await installation.replay()
            await installation.edge.execute(repeat)
    await _discard(installation, "")  # forged or without a time; the model would miss any other
    for insert in reversed(this_round.waiting):
        installation.table.replay(insert)


@step(1.5, changes=Subject.ACCOUNTS, needs=Subject.TABLE | Subject.COLUMNS, needs_upgrade=True)
async def grant_late(installation: Installation, rng: Random) -> None:
    """Leave the devices only a wrong grant for a while."""
    accounts = Accounts(installation)
    scope = accounts.device_scope
    own_rows = "{unit} = current_user".format_map(installation.defined.names)
    other_site = "{site} = 'west'".format_map(installation.defined.names)
    wrong_grant = rng.choice(
        (
            (["INSERT"], "cold.mistyped"),
            (["SELECT"], scope, own_rows),
            (["INSERT"], scope, other_site),
            (["INSERT"], scope, f"{other_site} AND {own_rows}"),
        )
    )
    holders = sorted({installation.forms.holders[unit] for unit in installation.sites})
    with installation.edge.refusals.predicting(NO_PRIVILEGE, users=installation.sites, keeps_messages=True):
        for holder in holders:
            await accounts.revoke(holder, ["INSERT"], scope)
            await accounts.grant(holder, *wrong_grant)
        await asyncio.sleep(rng.uniform(1, REACTION_S_MAX))
        await accounts.admit(installation.sites)
    for holder in holders:
        await accounts.revoke(holder, *wrong_grant)
    await installation.replay(rng.choice(("", "FOR USER mqtt_rule", "TOPIC 'cold/+'")))


@step(1.5, changes=Subject.ACCOUNTS, needs=Subject.TABLE | Subject.COLUMNS, needs_upgrade=True)
async def mistype_rule(installation: Installation, rng: Random) -> None:
    """Leave the rule wrong or missing for a while. A replay that comes too early must lose nothing."""
    slips = [rule.statement for rule in installation.forms.json.wrong_rules(installation.defined.rule)]
    with installation.edge.refusals.predicting(users=["mqtt_rule"], keeps_messages=True):
        await installation.edge.execute(rng.choice([*slips, "DROP MQTT RULE IF EXISTS rooms"]))
        await asyncio.sleep(rng.uniform(1, REACTION_S_MAX))
        if rng.random() < 0.5:
            await installation.replay()
        await define_rule(installation)


async def _publish_to_pilot(installation: Installation, rng: Random, count: int) -> Cells:
    """Publish some readings of both devices, and return the last for each time."""
    cells: Cells = {}

    async def attempt(unit: str, topic: str, payloads: list[str]) -> None:
        await publish(installation.edge.login("mqtt", unit), topic, payloads)

    for unit in PILOT_UNITS:
        times = [installation.start_ms + rng.randrange(PILOT_TIMES) for _ in range(count)]
        readings = [(time, rng.random(), rng.random()) for time in times]
        cells |= {(time, unit): (temp, co2) for time, temp, co2 in readings}
        if unit == "mqtt_rule":
            topic = f"air/{unit}"
            payloads = [json.dumps({"t": time, "temp": temp, "co2": co2}) for time, temp, co2 in readings]
        else:
            topic = f"pilot/{unit}"
            payloads = [f"air,unit={unit} temp={temp},co2={co2} {time}" for time, temp, co2 in readings]
        await retry("a new field", partial(attempt, unit, topic, payloads))
    return cells


@asynccontextmanager
async def _new_field(installation: Installation, rng: Random) -> AsyncIterator[None]:
    """Publish readings with an unknown field to a table of their own. After the block, add it and check them."""
    edge = installation.edge
    for statement in (
        "CREATE DATABASE IF NOT EXISTS pilot",
        "CREATE TABLE IF NOT EXISTS pilot.air (unit TAG, temp DOUBLE)",
        "CREATE OR REPLACE MQTT RULE air TOPIC 'air/{{unit}}' INTO pilot.air WITH (time='t')",
    ):
        await edge.execute(statement)
    await Accounts(installation).grant("ROLE devices", ["INSERT"], "pilot.air", "unit = current_user")
    installation.counts["bad_requests"] += 1  # `doctor` reports the rejections
    cells = await _publish_to_pilot(installation, rng, rng.randint(3, 7))
    yield

    if rng.random() < 0.5:
        await installation.replay("TOPIC '+/mqtt_rule'")  # too early
    if discarded := rng.choice(("", "", *PILOT_UNITS)):
        topic = rng.choice(("air/#", "air/+")) if discarded == "mqtt_rule" else "pilot/#"
        await _discard(installation, f"FOR USER {discarded} TOPIC '{topic}'")
        cells |= {key: (temp, None) for key, (temp, _) in cells.items() if key[1] == discarded}
    await edge.execute("ALTER TABLE pilot.air ADD COLUMN IF NOT EXISTS co2 DOUBLE")
    cells |= await _publish_to_pilot(installation, rng, 1)  # the replay must not overwrite these
    await installation.replay()
    rows = [(*key, *values) for key, values in cells.items()]
    await Reader("the table with a new field", edge).expect("SELECT time, unit, temp, co2 FROM pilot.air", rows)
    await edge.execute("DROP MQTT RULE IF EXISTS air")
    await edge.execute("DROP DATABASE IF EXISTS pilot")


@step(changes=Subject.ACCOUNTS, needs=Subject.CLUSTER)
async def send_new_field(installation: Installation, rng: Random) -> None:
    async with _new_field(installation, rng):
        await asyncio.sleep(rng.uniform(0, REACTION_S_MAX))


async def _share_a_topic(installation: Installation) -> None:
    """Let two devices publish with one topic and time to any nodes. The second must not replace the first."""
    edge = installation.edge

    async def send(mill: str, rpm: float) -> None:
        payload = json.dumps({"t": installation.start_ms, "mill": mill, "rpm": rpm})
        await publish(edge.login("mqtt", "root"), "pulses/of/mills", [payload])

    await edge.execute("CREATE OR REPLACE MQTT RULE mills TOPIC 'pulses/of/mills' INTO meters.mills WITH (time='t')")
    for reading in ("east", 1.5), ("west", 2.5):
        await retry("a mill's reading", partial(send, *reading))
    await Reader("the mills", edge).expect("SELECT mill, rpm FROM meters.mills", [("east", 1.5)])
    await edge.execute("DROP MQTT RULE IF EXISTS mills")


@step(0.5, changes=Subject.ACCOUNTS, needs=Subject.CLUSTER, needs_upgrade=True)
async def send_pulse_and_garbage(installation: Installation, rng: Random) -> None:
    """Resend a QoS 2 message to any node, and find the payload of an unreadable one, whatever happens in between."""
    edge = installation.edge
    topic = f"pulses/m{rng.getrandbits(32)}"
    garbage = f'{{"n": {rng.getrandbits(32)}'
    attempts = 0

    async def send_pulse() -> None:
        nonlocal attempts
        attempts += 1
        await publish_exactly_once(edge.login("mqtt", "root"), topic, "1", is_resent=attempts > 1)

    await edge.execute("CREATE DATABASE IF NOT EXISTS meters")
    await edge.execute("CREATE OR REPLACE MQTT RULE pulses TOPIC 'pulses/{{meter}}' INTO meters.pulses")
    installation.counts["bad_requests"] += 1  # `doctor` reports the rejection
    await retry("an unreadable message", lambda: publish(edge.login("mqtt", "root"), topic, [garbage]))
    await retry("a pulse", send_pulse)
    rows_max = attempts  # one without PUBREC has an unknown outcome
    for _ in range(3):
        await asyncio.sleep(rng.uniform(0, REACTION_S_MAX / 3))
        await retry("a resent pulse", send_pulse)

    ((rows,),) = await edge.select("SELECT count(*) FROM meters.pulses")
    if not 1 <= rows <= rows_max:
        raise Violation("a pulse with QoS 2 is not counted once", f"{rows} rows after {rows_max} first attempts")
    query = f"SELECT DISTINCT sample FROM \"system/mqtt\".kept_messages WHERE topic = '{topic}'"
    await Reader("the administrator", edge).expect(query, [(garbage,)])
    await _share_a_topic(installation)
    await _discard(installation, "TOPIC 'pulses/#'")
    await edge.execute("DROP MQTT RULE IF EXISTS pulses")
    await edge.execute("DROP DATABASE IF EXISTS meters")


@step(0.5, changes=Subject.BACKUP | Subject.TABLE | Subject.CLUSTER, needs=DEFINITIONS)
async def restore_waiting_messages(installation: Installation, rng: Random) -> None:
    async with _new_field(installation, rng):
        installation.backup = None
        await restore_cluster(installation, rng)
        installation.backup = None  # no later step may bring these messages back
