"""A paging system has exactly one incident for each episode, whatever happens to its alert and to the leader."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from unittest.mock import patch

import pytest

from iotdb_cluster.alerts import messages
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.alerts import alert_record, channel, former_alerts
from iotdb_cluster.meta.levels import PREVIOUS_LEVEL
from iotdb_cluster.runtime.messengers import DeliveryError, FailureKind
from tests.coordinator.alerts.harness import MINUTE, SECOND, AlertTrial
from tests.support.simulated_sessions import SqlSession

PAGERDUTY = "pagerduty://key@key"
ALERTMANAGER = "alertmanager://am.example"
REPEAT_MS = 10 * SECOND
OPEN, RESOLVED = ["open"], ["open", "resolved"]
both_systems = pytest.mark.parametrize("url", [ALERTMANAGER, PAGERDUTY], ids=["alertmanager", "pagerduty"])


@contextmanager
def paging(url: str, nodes: int = 1) -> Iterator[AlertTrial]:
    """Yield a cluster whose receiver at `url` has incidents of the units a and b."""
    with (
        patch.object(messages, "YOUNG_MS", 0),
        patch.object(channel, "REPEAT_MS", REPEAT_MS),
        patch.object(channel, "GAP_MS", SECOND),
        AlertTrial(nodes=nodes) as trial,
    ):
        trial.sql(f"ALTER RECEIVER hook URL '{url}'")
        trial.write("a", (MINUTE, 4))
        trial.write("b", (0, 4))
        trial.sql("CREATE ALERT warm ON rooms WHEN temp > -15 NOTIFY hook")
        until_histories(trial, url, OPEN, OPEN)
        trial.wait(SECOND)
        yield trial


def histories(trial: AlertTrial, url: str) -> list[list[str]]:
    """Return the states through which each incident has gone, as its system would identify it."""
    changes: list[tuple[str, bool]] = []
    for message in trial.messenger.messages[url]:
        if message.incident is not None:
            changes += [(message.incident.key, True)] * message.incident.opens
            changes += [(message.incident.key, False)] * message.incident.closes
            continue
        for entry in json.loads(message.body):
            is_firing = datetime.fromisoformat(entry["endsAt"]).timestamp() * 1000 > trial.now
            if entry["labels"]["alertname"] != "AlertRemoved":
                changes.append((json.dumps(entry["labels"], sort_keys=True), is_firing))
    states: dict[str, list[str]] = {}
    for key, is_open in changes:
        history, state = states.setdefault(key, []), "open" if is_open else "resolved"
        history += [state] * (history[-1:] != [state])
    return sorted(states.values())


def until_histories(trial: AlertTrial, url: str, *expected: list[str]) -> None:
    for _ in range(80):
        if histories(trial, url) == list(expected):
            break
        trial.wait(SECOND / 2)
    assert histories(trial, url) == list(expected)


def said(trial: AlertTrial, url: str) -> str:
    return "\n".join(f"{item.title} {item.text} {item.body.decode()}" for item in trial.messenger.messages[url])


def until_forgotten(trial: AlertTrial) -> None:
    trial.poll(lambda: not trial.state().receivers.named("hook").alerts, 10 * SECOND)


def test_labels_outlast_renames_and_a_restart() -> None:
    with paging(ALERTMANAGER) as trial:
        trial.sql("ALTER ALERT warm RENAME TO hot")
        trial.sql("ALTER TABLE hot RENAME COLUMN unit TO freezer")
        count = len(trial.messenger.messages[ALERTMANAGER])
        trial.restart_all()
        trial.poll(lambda: len(trial.messenger.messages[ALERTMANAGER]) > count)
        trial.write("a", (0, -20))
        trial.write("c", (0, 4))
        until_histories(trial, ALERTMANAGER, OPEN, OPEN, RESOLVED)
        entries = [entry for body in trial.messenger.bodies(ALERTMANAGER) for entry in body]
        names = {(entry["labels"]["alertname"], entry["labels"].get("freezer")) for entry in entries}
        assert names == {("warm", None), ("hot", "c")}


@both_systems
@pytest.mark.parametrize(
    ("statement", "reason"),
    [
        ("DROP ALERT warm", "because the alert was dropped."),
        pytest.param("DROP DATABASE plant", "because the alert was dropped.", marks=pytest.mark.slow),
        pytest.param(
            "CREATE OR REPLACE ALERT warm ON rooms WHEN temp > -15",
            "because the alert no longer notifies this receiver.",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_later_leader_resolves_the_incidents_of_a_former_alert(url: str, statement: str, reason: str) -> None:
    with paging(url) as trial, patch.object(former_alerts, "MESSAGE_INCIDENTS_MAX", 1):
        trial.sql("ALTER RECEIVER hook PAUSE")
        trial.sql(statement)
        trial.restart_all()
        trial.sql("ALTER RECEIVER hook RESUME")
        until_histories(trial, url, RESOLVED, RESOLVED)
        until_forgotten(trial)
        assert reason in said(trial, url)
        assert "have changed" not in said(trial, url)


@pytest.mark.slow
@both_systems
def test_the_leader_dies_directly_after_a_drop(url: str) -> None:
    with paging(url, nodes=3) as trial:
        leader = trial.leader
        survivor = SqlSession(trial, leader % 3 + 1)
        trial.messenger.dead.add(url)
        survivor("ALTER ALERT plant.warm RENAME TO hot")
        survivor("DROP ALERT plant.hot")
        trial.crash(leader)
        trial.messenger.dead.clear()
        until_histories(trial, url, RESOLVED, RESOLVED)


@pytest.mark.slow
@both_systems
def test_an_incident_is_resolved_although_its_message_was_never_acknowledged(url: str) -> None:
    with paging(url) as trial:
        trial.messenger.forgetful.add(url)
        trial.write("c", (0, 4))
        until_histories(trial, url, OPEN, OPEN, OPEN)
        trial.sql("DROP ALERT warm")
        trial.restart_all()
        trial.messenger.forgetful.clear()
        until_histories(trial, url, RESOLVED, RESOLVED, RESOLVED)


@pytest.mark.slow
@both_systems
def test_an_undo_by_a_later_leader_opens_the_incidents_again(url: str) -> None:
    with paging(url) as trial:
        trial.sql("DROP ALERT warm")
        until_forgotten(trial)
        trial.restart_all()
        trial.sql("UNDO 1")
        until_histories(trial, url, [*RESOLVED, "open"], [*RESOLVED, "open"])


@pytest.mark.slow
@both_systems
def test_the_failure_of_a_renamed_and_dropped_alert_is_one_incident(url: str) -> None:
    with paging(url) as trial:
        trial.sql("ALTER TABLE rooms DROP COLUMN temp")
        until_histories(trial, url, OPEN, OPEN, OPEN)
        trial.sql("ALTER ALERT warm RENAME TO hot")
        trial.restart_all()
        trial.wait(2 * REPEAT_MS)
        trial.sql("DROP ALERT hot")
        until_histories(trial, url, RESOLVED, RESOLVED, RESOLVED)
        assert "The alert plant.hot was dropped" in said(trial, url)
        assert "runs again" not in said(trial, url)


@pytest.mark.slow
@both_systems
def test_an_incident_whose_episode_was_deleted_is_resolved(url: str) -> None:
    with paging(url) as trial:
        trial.sql("ALTER ALERT warm SET PROPERTIES TTL=50s")
        until_histories(trial, url, OPEN, RESOLVED)


@pytest.mark.slow
def test_another_url_gets_the_open_incidents_and_a_chat_keeps_none() -> None:
    other = "pagerduty://other@key"
    with paging(PAGERDUTY) as trial:
        trial.sql("ALTER RECEIVER hook PAUSE")
        trial.sql(f"ALTER RECEIVER hook URL '{other}'")
        trial.restart_all()
        trial.sql("ALTER RECEIVER hook RESUME")
        trial.wait(3 * REPEAT_MS)
        assert (histories(trial, other), len(trial.messenger.messages[other])) == ([OPEN, OPEN], 2)
        trial.sql("ALTER RECEIVER hook URL 'ntfys://chat.example/cold'")
        trial.poll(lambda: not trial.state().receivers.named("hook").alerts[0].incidents, 5 * SECOND)


@pytest.mark.slow
def test_episodes_beyond_the_limit_of_the_record_are_still_opened_and_resolved() -> None:
    with paging(PAGERDUTY) as trial, patch.object(alert_record, "RECORDS_BYTES_MAX", 0):
        trial.write("c", (0, 4))
        trial.wait(3 * REPEAT_MS)
        assert len(trial.state().receivers.named("hook").alerts[0].incidents) == 2
        trial.write("c", (0, -20))
        until_histories(trial, PAGERDUTY, OPEN, OPEN, RESOLVED)
        assert len(trial.messenger.messages[PAGERDUTY]) == 4


@pytest.mark.slow
def test_a_receiver_is_not_dropped_with_open_incidents_unless_it_is_paused() -> None:
    with paging(PAGERDUTY) as trial:
        trial.messenger.refuse = lambda *_: DeliveryError("status 401", FailureKind.LASTING)
        trial.sql("DROP ALERT warm")
        with pytest.raises(CallerError, match=r"still has 2 incidents to resolve: .* ALTER RECEIVER hook PAUSE"):
            trial.sql("DROP RECEIVER hook")
        trial.sql("ALTER RECEIVER hook PAUSE")
        trial.sql("DROP RECEIVER hook")
        assert trial.sql("SHOW RECEIVERS") == []


@pytest.mark.slow
def test_a_brief_episode_fires_long_enough_after_a_restart() -> None:
    with paging(ALERTMANAGER) as trial, patch.object(messages, "YOUNG_MS", 15 * MINUTE):
        trial.restart_all()
        trial.write("a", (0, -20))
        trial.poll(lambda: '"state":"ended"' in said(trial, ALERTMANAGER))
        assert histories(trial, ALERTMANAGER) == [OPEN, OPEN]


@pytest.mark.slow
@both_systems
def test_incidents_from_before_an_upgrade_are_recorded_once_it_is_complete(url: str) -> None:
    with pytest.MonkeyPatch.context() as previous_release:
        previous_release.setattr("iotdb_cluster.cluster.membership.registration.LEVEL", PREVIOUS_LEVEL)
        with paging(url) as trial:
            trial.wait(2 * REPEAT_MS)
            assert trial.state().receivers.named("hook").alerts == ()
            previous_release.undo()
            trial.restart_all()
            trial.wait(2 * REPEAT_MS)
            trial.sql("DROP ALERT warm")
            until_histories(trial, url, RESOLVED, RESOLVED)
