"""Steps in which one device misbehaves, which must not affect the devices that share its table."""

from __future__ import annotations

from random import Random

from tests.installation.accounts import Accounts
from tests.installation.installation import Installation
from tests.installation.model import Violation
from tests.installation.sessions import retry
from tests.installation.steps.registry import step
from tests.installation.subjects import Subject
from tests.installation.wire import RequestFailed, post

# The parameters of a request, and the beginning of its line.
MISCONFIGURATIONS = (
    ("db=pilot&rp=default", "rooms,unit=stray temp"),
    ("db=Pilot", "rooms,unit=stray temp"),
    ("db=pilot", "Rooms,unit=stray temp"),
    ("db=pilot", "rooms,Unit=stray Temp"),
)
ADDED_TAGS_MAX = 10


async def _send(installation: Installation, user: str, parameters: str, lines: list[str], expected: int) -> None:
    async def attempt() -> None:
        login = installation.edge.login("web", user)
        status, body = await post(login, f"/write?precision=ms&{parameters}", "\n".join(lines).encode())
        if status != expected:  # a node that has missed the set-up catches up
            raise RequestFailed(f"{status}: {body.decode()}")

    installation.note(f"{user} writes with {parameters}: {lines[0]}")
    await retry(f"the wait for status {expected} for {user}", attempt)


@step(changes=Subject.ACCOUNTS, needs=Subject.CLUSTER)
async def misconfigure_device(installation: Installation, rng: Random) -> None:
    """Let the first sender of a new table use a wrong tag, spelling and type, and changing keys."""
    edge = installation.edge
    await edge.execute("CREATE DATABASE IF NOT EXISTS pilot")
    await edge.execute("CREATE TABLE IF NOT EXISTS pilot.rooms (unit TAG, temp DOUBLE)")
    for user in ("stray", "sound"):
        await Accounts(installation).create_user(user)
        await edge.execute(f"GRANT CREATE ON pilot.rooms TO USER {user}")
        await edge.execute(f"GRANT INSERT ON pilot.rooms WHERE unit = current_user TO USER {user}")

    installation.counts["bad_requests"] += 1  # `doctor` reports the rejections
    now = installation.now_ms()
    parameters, line = rng.choice(MISCONFIGURATIONS)
    await _send(installation, "stray", "db=pilot&rp=other", [f"rooms,unit=sound,junk=1 temp=9,more=1 {now}"], 403)
    await _send(installation, "stray", parameters, [f'{line}=1,co2="n/a" {now}'], 204)
    changing = [f"rooms,unit=stray,key{number}=1 temp=1 {now}" for number in range(100)]
    await _send(installation, "stray", "db=pilot", changing, 400)
    sound = [f"rooms,unit=sound,floor=3 temp=2,co2=400 {now}"]
    await _send(installation, "sound", "db=pilot", sound, 400)  # a second column would hide the value from queries
    await edge.execute("ALTER TABLE pilot.rooms ADD COLUMN IF NOT EXISTS co2__double DOUBLE")
    await _send(installation, "sound", "db=pilot", sound, 204)

    expected = {"time": now, "unit": "sound", "floor": "3", "temp": 2, "co2": None, "co2__double": 400}
    expected |= {f"key{number}": None for number in range(ADDED_TAGS_MAX)}
    if (rows := await edge.records("SELECT * FROM pilot.rooms WHERE unit = 'sound'")) != [expected]:
        raise Violation("a misconfigured device has affected another", rows)

    await edge.execute("DROP DATABASE IF EXISTS pilot")
    for user in ("stray", "sound"):
        await Accounts(installation).drop(f"USER {user}")
