"""Steps that replace alerts, exempt devices from them, and disturb their receiver."""

from __future__ import annotations

import asyncio
from random import Random
from typing import Any

from tests.installation.alert_checks import CLOCK_SLACK_MS, retirements_of
from tests.installation.alerts import ON_SILENCE, RECEIVER, draw_silence_form, draw_value_form
from tests.installation.installation import Installation
from tests.installation.model import Violation
from tests.installation.sessions import until
from tests.installation.set_up import define_alert
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.installation.webhooks import SECOND_RECIPIENT, SimulatedWebhook

EXEMPTION_S_MAX = 6.0
REFUSAL_S_MAX = 15.0


@step(changes=Subject.ALERTS, needs=Subject.TABLE | Subject.TTL | Subject.COLUMNS, needs_upgrade=True)
async def replace_alert(installation: Installation, rng: Random) -> None:
    """Preview another condition, and give it to an alert. The type of its worst values must stay."""
    name, alert = rng.choice(list(installation.defined.alerts.items()))
    alert.form = draw_silence_form(rng) if name == ON_SILENCE else draw_value_form(rng, alert.form.fields[0])
    await installation.edge.select(f"PREVIEW ALERT ON {{table}} WHEN {alert.form.text}", alert.owner)
    installation.at_center.has_view_break = True
    await define_alert(installation, name)


@step(changes=Subject.ALERTS, needs=Subject.TABLE | Subject.ATTRIBUTES | Subject.CLOCKS, is_simulated=True)
async def exempt_devices(installation: Installation, rng: Random) -> None:
    """Mute one device and retire another for a while."""
    name, alert = rng.choice(list(installation.defined.alerts.items()))
    muted, retired = (installation.example(rng).unit for _ in range(2))
    alert.muted_units.add(muted)
    began_ms = installation.now_ms()
    await installation.alter(rng, f"ALTER ALERT cold.{name} MUTE FOR 1h WHERE unit = '{muted}'")
    await installation.alter(rng, f"ALTER ALERT cold.{name} RETIRE WHERE unit = '{retired}'")
    await asyncio.sleep(rng.uniform(0, EXEMPTION_S_MAX))
    await installation.alter(rng, f"ALTER ALERT cold.{name} RESUME WHERE unit IN ('{muted}', '{retired}')")

    def has_ended() -> bool:
        own = [each for each in retirements_of(installation, "cold", name) if each.unit == retired]
        ends_ms = [each.end for each in own if each.start > began_ms - CLOCK_SLACK_MS]
        return bool(ends_ms) and max(ends_ms) < installation.now_ms() + CLOCK_SLACK_MS

    await until("the end of a retirement", has_ended)


async def _fail_one_recipient(webhook: SimulatedWebhook, rng: Random) -> None:
    """Refuse one recipient for a while. The other must go on getting messages, and it must then get what it missed."""

    def episode_ids(bodies: list[Any]) -> set[str]:
        return {episode["id"] for body in bodies if body["type"] == "episodes" for episode in body["episodes"]}

    earlier = len(webhook.bodies())
    with webhook.refusing_second():
        await until("a message to the other recipient", lambda: bool(webhook.bodies(earlier)))
        await asyncio.sleep(rng.uniform(0, REFUSAL_S_MAX))
    missed = episode_ids(webhook.bodies(earlier))
    await until("the messages that were missed", lambda: missed <= episode_ids(webhook.bodies(0, SECOND_RECIPIENT)))


@step(changes=Subject.ALERTS, needs=Subject.CLUSTER, needs_upgrade=True)
async def fail_receiver(installation: Installation, rng: Random) -> None:
    """Pause the receiver, and let it fail. `doctor` must report both, and no event may be lost."""
    edge, webhook = installation.edge, installation.inbox.webhook
    await edge.execute(f"ALTER RECEIVER {RECEIVER} PAUSE")
    await edge.until_reported(f"the receiver {RECEIVER} is paused")
    await edge.execute(f"ALTER RECEIVER {RECEIVER} SET (heartbeat=10s)")  # so that there is something to send
    with webhook.failing(is_dead=rng.random() < 0.25):
        await edge.execute(f"ALTER RECEIVER {RECEIVER} RESUME")
        await edge.until_reported(f"messages to the receiver {RECEIVER} have failed")

    earlier = len(webhook.bodies())
    await edge.execute(f"TEST RECEIVER {RECEIVER}")
    await edge.expect_refusal(f"TEST RECEIVER {RECEIVER}", "clerk", "does not exist")
    if not any(body["type"] == "test" for body in webhook.bodies(earlier)):
        raise Violation("a test message does not arrive", RECEIVER)

    async def is_ready() -> bool:
        return [row["State"] for row in await edge.records("SHOW RECEIVERS")] == ["READY"]

    await until("the recovery of the receiver", is_ready)
    if isinstance(webhook, SimulatedWebhook):
        await _fail_one_recipient(webhook, rng)
        await until("the recovery of a recipient", is_ready)
    await edge.execute(f"ALTER RECEIVER {RECEIVER} SET (heartbeat=DEFAULT)")
