"""Recipients that refuse messages, flapping devices, and the incidents of paging systems."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from itertools import pairwise
from unittest.mock import patch

import pytest

from iotdb_cluster.alerts import pacing
from iotdb_cluster.alerts.message_facts import Episode, State
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.runtime.messengers import DeliveryError, FailureKind, InvalidUrl, Message
from tests.coordinator.alerts.harness import DAY, HOOK, HOUR, MINUTE, SECOND, AlertTrial

WARM = "CREATE ALERT warm ON rooms WHEN temp > -15 NOTIFY hook"
TEAM = "https://hooks.example/?to=ann,bob"
PAGERDUTY = "pagerduty://key@key"
ALERTMANAGER = "alertmanager://am.example"


@pytest.fixture
def trial() -> Iterator[AlertTrial]:
    with AlertTrial() as cluster:
        yield cluster


def receiver(trial: AlertTrial) -> tuple[str, str | None]:
    return trial.sql("SHOW RECEIVERS")[0][2:4]


def fail_units(trial: AlertTrial, units: list[str]) -> None:
    rows = ", ".join(f"({trial.now}, 'east', '{unit}', 4)" for unit in units)
    trial.sql(f"INSERT INTO rooms (time, site, unit, temp) VALUES {rows}")


@pytest.mark.parametrize("kind", [FailureKind.LASTING, FailureKind.PASSING])
def test_a_refused_recipient_affects_no_other_and_gets_its_messages_later(trial: AlertTrial, kind) -> None:
    trial.sql(f"ALTER RECEIVER hook URL '{TEAM}'")
    trial.sql(WARM)
    trial.messenger.refuse = lambda name, _: DeliveryError("bob is unknown", kind) if name == "bob" else None
    with pytest.raises(CallerError, match="reached 1 of 2 recipients: bob is unknown"):
        trial.sql("TEST RECEIVER hook")
    for unit in "abc":
        trial.write(unit, (0, 4))
        trial.wait(30 * SECOND)
        trial.restart_all()  # a new leader also deletes the events that are delivered
    trial.wait(30 * SECOND)
    expected = [(unit, "open") for unit in "abc"]
    assert (trial.told("ann"), trial.told("bob")) == (expected, [])
    assert receiver(trial)[0] == "FAILING"
    assert "bob is unknown" in receiver(trial)[1]

    trial.messenger.refuse = lambda *_: None
    trial.poll(lambda: not trial.state().receivers.named("hook").error, 5 * MINUTE, 2)
    trial.write("a", (0, -20))
    trial.wait(30 * SECOND)
    assert sorted(trial.told("ann")) == sorted(trial.told("bob")) == sorted([*expected, ("a", "ended")])
    assert trial.state().tables.get("plant", "warm").alert.deliveries[0].lagging == ()
    assert trial.sql.message("TEST RECEIVER hook") == "Sent a test message to 2 recipients at https://hooks.example."


def test_a_failure_is_repeated_only_to_those_who_missed_it(trial: AlertTrial) -> None:
    trial.sql(f"ALTER RECEIVER hook URL '{TEAM}'")
    trial.sql(WARM)
    trial.messenger.refuse = lambda name, _: DeliveryError("try later") if name == "bob" else None
    trial.sql("ALTER TABLE rooms DROP COLUMN temp")
    trial.wait(30 * SECOND)
    trial.messenger.refuse = lambda *_: None
    trial.wait(MINUTE)
    assert [len(trial.messenger.bodies(name, "failure")) for name in ("ann", "bob")] == [1, 1]
    assert receiver(trial)[0] == "READY"


def test_a_refused_message_is_divided_and_a_refused_episode_is_named(trial: AlertTrial) -> None:
    def refuse(_: str, message: Message) -> DeliveryError | None:
        is_refused = len(message.body) > 6_000 or b"poison" in message.body
        return DeliveryError("status 413", FailureKind.CONTENT) if is_refused else None

    trial.sql(WARM)
    trial.messenger.refuse = refuse
    units = [f"f{number}" for number in range(100)]
    fail_units(trial, [*units, "f5poison"])
    trial.wait(MINUTE)
    assert sorted(trial.told()) == sorted((unit, "open") for unit in units)
    (notice,) = trial.messenger.bodies(HOOK, "refused")
    assert (notice["alert"], notice["state"], receiver(trial)[0]) == ("plant.warm", "open", "READY")


def test_a_receiver_that_refuses_everything_loses_nothing_and_is_seldom_called(trial: AlertTrial) -> None:
    trial.sql(WARM)
    trial.messenger.refuse = lambda *_: DeliveryError("status 400", FailureKind.CONTENT)
    fail_units(trial, list("abcd"))
    trial.wait(2 * MINUTE)
    assert receiver(trial)[0] == "FAILING"
    assert len(trial.messenger.attempts) <= 5 * 4
    trial.messenger.refuse = lambda *_: None
    trial.poll(lambda: len(trial.told()) == 4, 5 * MINUTE, 2)
    assert len(trial.messenger.messages[HOOK]) == 1


def test_a_requested_pause_holds_back_all_messages(trial: AlertTrial) -> None:
    trial.sql(WARM)
    trial.messenger.refuse = lambda *_: DeliveryError("status 429", retry_after_ms=MINUTE)
    trial.write("a", (0, 4))
    trial.until(lambda: bool(trial.messenger.attempts))
    trial.messenger.refuse = lambda *_: None
    trial.sql("ALTER RECEIVER hook SET (heartbeat=10s)")
    trial.wait(58 * SECOND)
    assert len(trial.messenger.attempts) == 1
    trial.until_told(("a", "open"), within_ms=5 * SECOND)


def test_a_stored_url_that_is_now_invalid_is_reported_before_any_episode(trial: AlertTrial) -> None:
    with patch.object(trial.messenger, "check", side_effect=InvalidUrl("the URL has no recipient")):
        trial.restart_all()
        trial.wait(2 * SECOND)
        assert "has no recipient" in receiver(trial)[1]


def test_an_added_receiver_gets_the_open_episodes_once(trial: AlertTrial) -> None:
    trial.sql(f"CREATE RECEIVER team URL '{TEAM}'")
    trial.sql(WARM)
    trial.write("over", (2 * SECOND, 4), (SECOND, -20))
    trial.write("going", (0, 4))
    trial.until_told(("going", "open"), ("over", "ended"))
    trial.sql("ALTER RECEIVER team PAUSE")
    trial.sql(f"{WARM.replace('CREATE', 'CREATE OR REPLACE')}, team")
    trial.write("new", (0, 4))
    trial.sql("REFRESH ALERT warm")
    for statement in ("ALTER RECEIVER team RESUME", "REFRESH ALERT warm"):
        trial.restart_all()
        trial.sql(statement)
        trial.wait(20 * SECOND)
    assert (trial.told(TEAM), len(trial.told())) == ([("going", "open"), ("new", "open")], 3)


def test_a_flapping_device_is_summarized_and_delays_no_other(trial: AlertTrial) -> None:
    trial.sql(WARM)
    for step in range(30):
        trial.write("noisy", (0, -20 if step % 2 else 4))
        trial.wait(10 * SECOND)
    titles = [message.title for message in trial.messenger.messages[HOOK]]
    assert titles[5:] == ["FLAPPING plant.warm: site north, unit noisy"] * 2
    assert trial.messenger.messages[HOOK][-1].text.count("site north") == 1
    trial.write("real", (0, 4))
    trial.poll(lambda: ("real", "open") in trial.told(), 30 * SECOND)
    assert trial.messenger.messages[HOOK][-1].text.startswith("site north, unit real")
    assert Counter(trial.told())["noisy", "ended"] == 15


def send_times(changes_ms: list[int], end_ms: int) -> list[tuple[int, bool]]:
    """Return when a device's changes are sent, and whether they are marked as flapping."""
    rule, waiting, sent, changes = pacing.Pacing(summarizes=True), [], [], set(changes_ms)
    for now_ms in range(0, end_ms, 30 * SECOND):
        if now_ms in changes:
            waiting.append(Episode("1", State.OPEN, ["a"], now_ms, None, 0, False, False, noted_ms=now_ms))
        if waiting and not rule.delay_ms(waiting, now_ms):
            events, waiting = rule.marked(waiting, now_ms), []
            rule.record(events, now_ms)
            sent.append((now_ms, events[-1].flaps))
    assert not waiting
    return sent


def test_summaries_become_rare_and_a_steady_device_is_reported_again() -> None:
    last_ms = 5 * HOUR
    sent = send_times([*range(0, last_ms + 1, MINUTE), DAY // 4], DAY // 3)
    gaps_min = [(later - earlier) // MINUTE for (earlier, _), (later, _) in pairwise(sent[:-2])]
    assert gaps_min == [1, 1, 1, 1, 1, 2, 5, 15, 30, 60, 60, 60, 60]
    assert sent[-2:] == [(last_ms + 10 * MINUTE, False), (DAY // 4, False)]
    slow = list(range(0, 5 * HOUR, 11 * MINUTE))
    assert send_times(slow, 6 * HOUR) == [(time_ms, False) for time_ms in slow]


def incidents(trial: AlertTrial) -> list[tuple[int, bool, bool]]:
    """Return what PagerDuty has got: the number of each incident, and whether it was opened and closed."""
    got = [message.incident for message in trial.messenger.messages[PAGERDUTY]]
    keys = list(dict.fromkeys(incident.key for incident in got))
    return [(keys.index(incident.key), incident.opens, incident.closes) for incident in got]


@pytest.mark.parametrize(
    "statements",
    [
        ["DROP ALERT hot"],
        ["DROP ALERT hot", "DROP RECEIVER hook"],
        ["CREATE OR REPLACE ALERT hot ON rooms WHEN temp > -15"],
    ],
)
def test_pagerduty_has_one_incident_for_each_episode(trial: AlertTrial, statements: list[str]) -> None:
    trial.sql(f"ALTER RECEIVER hook URL '{PAGERDUTY}'")
    trial.sql(WARM)
    fail_units(trial, ["a", "b"])
    trial.wait(20 * SECOND)
    trial.sql("ALTER ALERT warm RENAME TO hot")
    trial.restart_all()
    trial.write("a", (0, -20), site="east")
    trial.wait(20 * SECOND)
    trial.write("truck", *[(hours * HOUR, 4 if hours % 2 else -20) for hours in range(9, 1, -1)])
    trial.wait(30 * SECOND)
    for statement in statements:
        trial.sql(statement)
    trial.wait(20 * SECOND)
    assert incidents(trial) == [(0, True, False), (1, True, False), (0, False, True), (2, True, True), (1, False, True)]
    if len(statements) == 1 and "DROP" in statements[0]:
        trial.sql("UNDO 1")
        trial.wait(20 * SECOND)
        assert incidents(trial)[5:] == [(1, True, False)]


def test_alertmanager_keeps_the_labels_of_an_episode_and_fires_long_enough(trial: AlertTrial) -> None:
    def latest() -> dict[str, tuple[str, int]]:
        """Return the alert's name in the last entry of each unit, and the minutes until it is resolved."""
        entries = [entry for message in trial.messenger.messages[ALERTMANAGER] for entry in json.loads(message.body)]
        entries = [entry for entry in entries if entry["labels"]["alertname"] != "AlertRemoved"]
        assert len({str(entry["labels"]) for entry in entries}) == len({entry["labels"]["unit"] for entry in entries})
        return {
            entry["labels"]["unit"]: (entry["labels"]["alertname"], max(0, round((end_ms - trial.now) / MINUTE)))
            for entry in entries
            for end_ms in [datetime.fromisoformat(entry["endsAt"]).timestamp() * 1000]
        }

    trial.sql(f"ALTER RECEIVER hook URL '{ALERTMANAGER}'")
    trial.sql(WARM)
    fail_units(trial, ["brief", "long"])
    trial.wait(10 * SECOND)
    trial.sql("ALTER ALERT warm RENAME TO hot")
    trial.write("brief", (0, -20), site="east")
    trial.write("new", (0, 4))
    trial.wait(20 * SECOND)
    assert latest() == {"brief": ("warm", 20), "long": ("warm", 20), "new": ("hot", 20)}
    with patch("iotdb_cluster.alerts.messages.YOUNG_MS", MINUTE):
        trial.wait(100 * SECOND)
        assert latest() == {"brief": ("warm", 18), "long": ("warm", 60), "new": ("hot", 60)}
        trial.sql("DROP ALERT hot")
        trial.wait(5 * SECOND)
    assert latest() == {"brief": ("warm", 18), "long": ("warm", 0), "new": ("hot", 0)}
    (removal,) = trial.messenger.bodies(ALERTMANAGER)[-1]
    assert removal["labels"].items() >= {"alertname": "AlertRemoved", "alert": "hot"}.items()


def test_the_waiting_messages_about_a_deleted_device_are_sent(trial: AlertTrial) -> None:
    trial.sql("CREATE ALERT warm ON rooms WHEN temp > 5 NOTIFY hook")
    trial.write("a", (0, 9))
    trial.until_told(("a", "open"))
    trial.sql("ALTER RECEIVER hook PAUSE")
    trial.write("a", (0, 1))
    trial.sql("REFRESH ALERT warm")
    trial.sql("DELETE DEVICES FROM rooms WHERE unit = 'a'")
    trial.sql("ALTER RECEIVER hook RESUME")
    trial.until_told(("a", "open"), ("a", "ended"))
