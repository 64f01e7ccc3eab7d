"""A break between an alert and a person is reported by a message, or by the end of the heartbeats."""

from __future__ import annotations

from collections.abc import Iterator
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.coordinator.alerts import problems
from iotdb_cluster.meta import commands, receivers
from iotdb_cluster.runtime.messengers import DeliveryError, FailureKind
from tests.coordinator.alerts.harness import HOOK, SECOND, AlertTrial
from tests.support import doctor
from tests.support.simulated_sessions import SqlSession

WARM = "CREATE ALERT warm ON rooms WHEN temp > -15 NOTIFY hook"
TEAM = "https://hooks.example/?to=ann,bob"
WATCHDOG = "https://watchdog.example/"
BEAT_MS = 10 * SECOND


@pytest.fixture
def trial() -> Iterator[AlertTrial]:
    with patch.object(problems, "RECHECK_MS", SECOND), AlertTrial() as cluster:
        yield cluster


def has_heartbeats(trial: AlertTrial) -> bool:
    count = len(trial.messenger.messages[WATCHDOG])
    trial.wait(BEAT_MS + 2 * SECOND)
    return len(trial.messenger.messages[WATCHDOG]) > count


def findings(trial: AlertTrial) -> dict[str, bool]:
    """Return whether each finding of `doctor` is a problem."""
    found = doctor.findings(trial.send_command(1, "checkup"), trial.send_command(1, "groups"))
    return {finding.what: finding.wrong for finding in found}


def watch(trial: AlertTrial) -> None:
    trial.sql(f"ALTER RECEIVER hook URL '{TEAM}'")
    trial.sql(f"CREATE RECEIVER watchdog URL '{WATCHDOG}' WITH (heartbeat=10s)")
    trial.sql(WARM)


def test_heartbeats_stop_while_nobody_can_be_told_that_a_receiver_fails(trial: AlertTrial) -> None:
    refused = {"bob"}
    trial.messenger.refuse = lambda name, _: DeliveryError("refused") if name in refused else None
    watch(trial)
    trial.write("a", (0, 4))
    trial.poll(lambda: bool(trial.state().receivers.named("hook").error))
    assert not has_heartbeats(trial)
    assert any(what.startswith("heartbeats have stopped") for what in findings(trial))

    trial.sql("ALTER RECEIVER hook SET (problems=true)")
    assert has_heartbeats(trial)
    assert "messages to the receiver hook have failed" in trial.messenger.bodies("ann", "problems")[-1]["text"]

    refused.add("ann")
    trial.write("b", (0, 4))
    trial.wait(20 * SECOND)
    assert not has_heartbeats(trial)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stop", "start"),
    [("ALTER RECEIVER hook PAUSE", "ALTER RECEIVER hook RESUME"), ("SET SYSTEM TO READONLY", "SET SYSTEM TO RUNNING")],
)
def test_heartbeats_stop_during_a_pause(trial: AlertTrial, stop: str, start: str) -> None:
    watch(trial)
    trial.sql("CREATE RECEIVER unused URL 'https://unused.example'")
    trial.sql("ALTER RECEIVER unused PAUSE")
    assert has_heartbeats(trial)
    trial.sql(stop)
    assert not has_heartbeats(trial)
    trial.sql(start)
    assert has_heartbeats(trial)


@pytest.mark.slow
def test_receivers_of_heartbeats_recover_from_a_common_outage(trial: AlertTrial) -> None:
    watch(trial)
    trial.sql("ALTER RECEIVER hook SET (heartbeat=10s)")
    trial.sql("CREATE ALERT hot ON rooms WHEN temp > 9 NOTIFY watchdog")
    trial.messenger.refuse = lambda *_: DeliveryError("no route", FailureKind.LASTING)
    for name in ("hook", "watchdog"):
        with pytest.raises(CallerError, match="no route"):
            trial.sql(f"TEST RECEIVER {name}")
    trial.messenger.refuse = lambda *_: None
    trial.poll(lambda: not any(receiver.error for receiver in trial.state().receivers.all()))
    assert has_heartbeats(trial)


@pytest.mark.slow
def test_a_receiver_of_an_alert_that_is_paused_or_has_no_url_is_a_problem(trial: AlertTrial) -> None:
    paused, restored = (
        "the receiver hook is paused",
        "the receiver hook gets no messages, because it was restored from a backup",
    )
    trial.sql("ALTER RECEIVER hook PAUSE")
    assert findings(trial)[paused] is False
    trial.sql(WARM)
    assert findings(trial)[paused] is True

    backed_up = trial.state().receivers.named("hook").for_backup()
    trial.sql("CREATE OR REPLACE ALERT warm ON rooms WHEN temp > -15")
    trial.sql("DROP RECEIVER hook")
    trial.decide(commands.CreateReceiver(backed_up, False))
    trial.sql(WARM.replace("CREATE", "CREATE OR REPLACE"))
    assert findings(trial)[restored] is False  # the cluster may be a copy
    trial.sql(f"CREATE RECEIVER watchdog URL '{WATCHDOG}' WITH (heartbeat=10s)")
    assert findings(trial)[restored] is True
    assert not has_heartbeats(trial)


def test_a_receiver_is_told_that_an_alert_no_longer_notifies_it(trial: AlertTrial) -> None:
    for statement in (
        "CREATE USER anna 'secret-1843'",
        "GRANT ALL ON DATABASE plant TO USER anna",
        "GRANT NOTIFY ON RECEIVER hook TO USER anna",
        "CREATE ALERT cold ON rooms WHEN temp < -30 NOTIFY hook",
        "CREATE ALERT open_door ON rooms WHEN door NOTIFY hook",
    ):
        trial.sql(statement)
    SqlSession(trial, user="anna")("CREATE ALERT plant.warm ON plant.rooms WHEN temp > 0 NOTIFY hook")
    trial.wait(2 * SECOND)
    trial.sql("REVOKE NOTIFY ON RECEIVER hook FROM USER anna CASCADE")
    trial.wait(2 * SECOND)
    trial.sql("DROP DATABASE plant")
    trial.sql("DROP RECEIVER hook")
    revoked, dropped = trial.messenger.bodies(HOOK)
    assert (revoked["type"], revoked["alerts"]) == ("removed", [{"alert": "plant.warm", "dropped": False}])
    assert revoked["title"] == "The alert plant.warm no longer notifies this receiver"
    assert dropped["title"] == "2 alerts no longer notify this receiver"
    assert "The alert plant.open_door was dropped." in dropped["text"]


@pytest.mark.slow
def test_a_dead_receiver_keeps_a_limited_number_of_former_alerts(trial: AlertTrial) -> None:
    trial.messenger.refuse = lambda *_: DeliveryError("refused")
    with patch.object(receivers, "KNOWN_ALERTS_MAX", 2):
        trial.sql(WARM)
        for name in ("first", "second"):
            trial.sql(WARM.replace("warm", name))
            trial.wait(2 * SECOND)
            trial.sql(f"DROP ALERT {name}")
    assert [alert.name for alert in trial.state().receivers.named("hook").alerts] == ["warm", "second"]


@pytest.mark.slow
def test_the_end_of_a_retired_devices_episode_is_no_all_clear(trial: AlertTrial) -> None:
    trial.sql(WARM)
    for unit in "ab":
        trial.write(unit, (0, 4))
    trial.poll(lambda: len(trial.told()) == 2)
    trial.sql("ALTER ALERT warm RETIRE WHERE unit = 'a'")
    trial.write("b", (0, -20))
    trial.poll(lambda: len(trial.told()) == 4)
    lines = [line for message in trial.messenger.messages[HOOK] for line in message.text.splitlines()]
    ends = {line.partition(":")[0][-1]: "because the device was retired" in line for line in lines if "lasted" in line}
    assert ends == {"a": True, "b": False}


def test_a_new_problem_comes_first_even_if_only_a_digit_in_its_name_is_new(trial: AlertTrial) -> None:
    found = [LocatedFinding(False, "", "advice", "") for _ in range(problems.PROBLEMS_MAX)]
    found += [LocatedFinding(True, "", f"the receiver shift{number} fails", "") for number in range(6)]

    async def checkup() -> list[LocatedFinding]:
        return found

    trial.nodes[1].coordinator.alerts.messages.problems.checkup = checkup
    with patch.object(problems, "INTERVAL_MS", SECOND):
        trial.sql("ALTER RECEIVER hook SET (problems=true)")
        trial.wait(4 * SECOND)
        found.append(LocatedFinding(True, "", "the receiver shift7 fails", ""))
        trial.wait(4 * SECOND)
    first, second = trial.messenger.messages[HOOK]
    assert first.title.endswith("has 6 problems")
    assert second.text.startswith("the receiver shift7 fails")
