"""What receivers are told, and when, on simulated clusters."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from unittest.mock import patch
from urllib.parse import parse_qs

import pytest

from iotdb_cluster.coordinator.alerts import exemptions
from iotdb_cluster.coordinator.alerts.episodes import EpisodeStore
from iotdb_cluster.coordinator.alerts.news import read_events
from tests.coordinator.alerts.harness import DAY, HOOK, HOUR, MINUTE, SECOND, AlertTrial
from tests.support import doctor
from tests.support.simulated_sessions import SqlSession

WARM = "CREATE ALERT warm ON rooms WHEN temp > -15 FOR 5m NOTIFY hook"
OTHER = "https://other.example/"
CHAT = "ntfys://chat.example/cold"


@pytest.fixture
def trial() -> Iterator[AlertTrial]:
    with AlertTrial() as cluster:
        yield cluster


def thaw(trial: AlertTrial, unit: str, sql: SqlSession | None = None) -> None:
    trial.write(unit, (6 * MINUTE, -5), (0, 2), sql=sql)


def problems(trial: AlertTrial) -> list[str]:
    findings = doctor.findings(trial.send_command(1, "checkup"), trial.send_command(1, "groups"))
    return [finding.what for finding in findings if finding.wrong]


def waiting_events(trial: AlertTrial) -> int:
    services = trial.nodes[1].coordinator.alerts.services
    events = read_events(services, trial.state().tables.get("plant", "warm"), 0, 1_000)
    return len(trial.run(asyncio.wait_for(trial.simulation.spawn_on("node1", events), 10)))


def test_an_episode_is_told_when_its_delay_ends_and_when_it_ends(trial: AlertTrial) -> None:
    trial.sql("ALTER RECEIVER hook SET (console='https://plant.example/db/')")
    trial.sql(
        "CREATE ALERT warm COMMENT 'Check the door' ON rooms WHEN temp > -15 FOR 1m NOTIFY hook "
        "WITH (time_zone='Asia/Tokyo')"
    )
    trial.write("f1", (0, -5))
    trial.wait(55 * SECOND)
    assert trial.told() == []
    trial.until_told(("f1", "open"), within_ms=15 * SECOND)
    trial.write("f1", (SECOND, 3.5), (0, -20))
    trial.until_told(("f1", "open"), ("f1", "ended"))

    opened, ended = trial.messenger.episodes(HOOK)
    assert (opened["id"], opened["worst"], opened["end"], ended["worst"], ended["late"]) == (
        ended["id"],
        -5,
        None,
        3.5,
        False,
    )
    address, _, parameters = opened["url"].partition("?")
    assert address == "https://plant.example/db/console/#explore"
    assert parse_qs(parameters).items() >= {"field": ["temp"], "where": ['["site","north"]', '["unit","f1"]']}.items()
    message = trial.messenger.messages[HOOK][0]
    assert message.title == "OPEN plant.warm: site north, unit f1"
    assert message.text.splitlines()[-2:] == [
        "Check the door",
        "Condition: temp \N{FULLWIDTH GREATER-THAN SIGN} -15 FOR 1m",
    ]
    assert "site north, unit f1: open since 2023-11-15 07:13 JST" in message.text
    assert "worst value -5." in message.text


def test_a_backlog_gives_one_late_message_even_in_parts(trial: AlertTrial) -> None:
    trial.sql(WARM)
    readings = [(minutes * MINUTE, 4 if 120 < minutes <= 300 else -20) for minutes in range(360, -1, -1)]
    readings[20] = 340 * MINUTE, 9  # too short, but the last reading of a part
    for part in (readings[:21], readings[21:]):
        trial.write("truck", *part)
        trial.sql("REFRESH ALERT warm")
    trial.until_told(("truck", "ended"))
    (episode,) = trial.messenger.episodes(HOOK)
    assert (episode["late"], episode["worst"]) == (True, 4)
    assert (
        "(3 h), worst value 4. It is over, and was found in readings that arrived late"
        in trial.messenger.messages[HOOK][0].text
    )
    trial.write("truck", *[(age_ms + 1, temp) for age_ms, temp in readings])  # and again
    trial.wait(MINUTE)
    assert len(trial.told()) == 1


def test_history_and_old_imports_send_no_flood(trial: AlertTrial) -> None:
    excursions = [(hours * HOUR, 4 if hours % 2 else -20) for hours in range(40, 1, -1)]
    trial.write("before", *excursions)
    thaw(trial, "now")
    trial.sql(WARM)
    trial.write("imported", *[(age_ms + 30 * DAY, temp) for age_ms, temp in excursions], (20 * DAY, 4))
    trial.wait(MINUTE)
    assert trial.told() == [("now", "open"), ("imported", "open")]  # an open episode is news at any age
    assert trial.sql("SELECT count(*) FROM warm") == [(19 + 1 + 20,)]

    for number in range(12):
        trial.write(f"recent{number}", *excursions[-4:])
        trial.wait(16 * SECOND)
    assert len(trial.messenger.messages[HOOK]) == 2 + 5
    trial.poll(lambda: len(trial.told()) == 2 + 12 * 2, 11 * MINUTE, 5)
    assert len(trial.messenger.messages[HOOK]) == 2 + 6


def test_a_failed_site_shares_a_message(trial: AlertTrial) -> None:
    trial.sql(f"CREATE RECEIVER chat URL '{CHAT}'")
    trial.sql("CREATE ALERT quiet ON rooms WHEN SILENT(temp) FOR 1m NOTIFY hook, chat")
    rows = ", ".join(f"({trial.now}, 'east', 'f{number}', -20)" for number in range(300))
    trial.sql(f"INSERT INTO rooms (time, site, unit, temp) VALUES {rows}")
    trial.wait(90 * SECOND)
    (message,) = trial.messenger.messages[CHAT]
    assert (message.title, len(trial.told())) == ("plant.quiet: 300 open at site east", 300)
    sizes = [len(message.body) for message in trial.messenger.messages[HOOK]]
    assert all(20_000 < size <= 25_000 for size in sizes[:-1])
    assert "And 295 more" in message.text


def test_an_episode_at_the_former_start_of_an_open_one_has_its_own_identifier(trial: AlertTrial) -> None:
    trial.sql(WARM)
    start = trial.now - 3 * HOUR

    def write(*readings: tuple[int, float]) -> None:
        rows = ", ".join(f"({start + offset_ms}, 'north', 'a', {temp})" for offset_ms, temp in readings)
        trial.sql(f"INSERT INTO rooms (time, site, unit, temp) VALUES {rows}")
        trial.sql("REFRESH ALERT warm")

    write((0, 4), (HOUR, 4), (2 * HOUR, 4), (3 * HOUR, 4))
    trial.until_told(("a", "open"))
    write((0, -20), (HOUR, -20))
    write((0, 4))
    trial.until_told(("a", "open"), ("a", "ended"))
    opened, ended = trial.messenger.episodes(HOOK)
    assert opened["id"] != ended["id"]


def test_late_episodes_share_a_message(trial: AlertTrial) -> None:
    trial.sql(WARM)
    trial.write("truck", (4 * HOUR, 4), (3 * HOUR, -20), (2 * HOUR, 4), (HOUR, -20))
    trial.until_told(("truck", "ended"), ("truck", "ended"))
    (message,) = trial.messenger.messages[HOOK]
    assert message.title == "plant.warm: 2 reported late at site north, unit truck"


def test_readings_that_arrive_withdraw_a_silence(trial: AlertTrial) -> None:
    trial.sql("CREATE ALERT quiet ON rooms WHEN SILENT(temp) FOR 10m NOTIFY hook")
    trial.write("truck", (HOUR, -20), (-DAY, -20))  # a wrong clock does not end the silence
    trial.write("other", (0, -20))
    trial.until_told(("truck", "open"))
    trial.write("truck", *[(minutes * MINUTE, -20) for minutes in range(60)])
    trial.until_told(("truck", "open"), ("truck", "withdrawn"))
    assert trial.sql("SELECT * FROM quiet") == []


@pytest.mark.parametrize("outage", ["power", "read-only", "disk"])
def test_an_outage_of_the_cluster_is_no_silence(trial: AlertTrial, outage: str) -> None:
    trial.sql("CREATE ALERT quiet ON rooms WHEN SILENT(temp) FOR 1m NOTIFY hook")
    trial.write("dead", (0, -20))
    trial.write("alive", (0, -20))
    if outage == "power":
        trial.crash_and_restart(1, 100 * SECOND)
        trial.until_serving()
    elif outage == "read-only":
        trial.sql("SET SYSTEM TO READONLY")
        trial.wait(100 * SECOND)
        trial.sql("SET SYSTEM TO RUNNING")
    else:
        with patch.object(trial.disk(1), "free_bytes", return_value=trial.settings(1).disk_free_min_bytes - 1):
            trial.wait(100 * SECOND)
    trial.wait(20 * SECOND)
    trial.write("alive", (0, -20))
    assert trial.told() == []
    trial.until_told(("dead", "open"), within_ms=58 * SECOND)
    assert trial.sql("SELECT unit FROM quiet") == [("dead",)]


def test_a_mute_holds_messages_back_and_a_retirement_ends_episodes(trial: AlertTrial) -> None:
    trial.sql(WARM)
    for unit in ("a", "b", "c"):
        trial.write(unit, (HOUR, -20))
    assert trial.sql.message("ALTER ALERT warm MUTE FOR 1m WHERE unit IN ('a', 'b')").startswith(
        "Muted 2 devices until"
    )
    for unit in ("a", "b", "c"):
        thaw(trial, unit)
    trial.until_told(("c", "open"))
    trial.sql("ALTER ALERT warm RESUME WHERE unit = 'a'")
    trial.until_told(("c", "open"), ("a", "open"))
    trial.until_told(("c", "open"), ("a", "open"), ("b", "open"), within_ms=MINUTE)

    assert trial.sql.message("ALTER ALERT warm RETIRE WHERE site = 'north' AND unit = 'a'") == "Retired 1 device."
    trial.wait(SECOND)
    trial.write("a", (0, 9))
    trial.wait(20 * SECOND)
    assert trial.told()[3:] == [("a", "ended")]
    assert trial.sql("SELECT muted FROM information_schema.alerts") == [("site = 'north' AND unit = 'a' (retired)",)]

    trial.sql("DELETE DEVICES FROM rooms WHERE unit = 'a'")
    trial.sql("REFRESH ALERT warm")
    trial.restart_all()
    trial.sql("REFRESH ALERT warm")
    assert [item.is_retirement for item in trial.state().tables.get("plant", "warm").alert.exemptions] == [False] * 2
    with patch.object(exemptions, "NEWS_MS", SECOND):  # for which ended mutes are kept
        trial.restart_all()
        trial.sql("REFRESH ALERT warm")
    assert trial.state().tables.get("plant", "warm").alert.exemptions == ()


def test_a_mute_covers_the_episodes_of_its_times_whenever_they_arrive(trial: AlertTrial) -> None:
    trial.sql("CREATE ALERT warm ON rooms WHEN temp > -15 FOR 10s NOTIFY hook")
    for unit in ("before", "within", "across", "beyond"):
        trial.write(unit, (DAY, -20))
    trial.sql("ALTER ALERT warm MUTE FOR 1m")
    trial.write("before", (5 * HOUR, 4), (2 * HOUR, -20))
    trial.until_told(("before", "ended"))
    trial.sql("ALTER ALERT warm MUTE FOR 1h")  # continues the first
    trial.wait(90 * SECOND)
    trial.sql("ALTER ALERT warm RESUME")
    trial.restart_all()  # a new leader removes what no longer matters
    trial.wait(30 * SECOND)
    (mute,) = trial.state().tables.get("plant", "warm").alert.exemptions
    start_age, end_age = trial.now - mute.start, trial.now - mute.end
    trial.write("within", (start_age + 5 * SECOND, 4), (end_age + SECOND, -20))
    trial.write("across", (start_age + 15 * SECOND, 4), (end_age + SECOND, -20))
    trial.write("beyond", (start_age - SECOND, 4), (end_age - SECOND, -20))
    trial.wait(MINUTE)
    assert sorted(trial.told()) == [("across", "ended"), ("before", "ended"), ("beyond", "ended")]
    assert trial.sql("SELECT count(*) FROM warm") == [(4,)]
    assert trial.sql("SELECT muted FROM information_schema.alerts") == [(None,)]


def test_an_alert_on_a_stopped_view_says_so(trial: AlertTrial) -> None:
    trial.sql(
        "CREATE MATERIALIZED VIEW loads AS "
        "SELECT date_bin(1m, time) AS time, site, unit, max(load) AS load FROM rooms GROUP BY 1, 2, 3"
    )
    trial.sql("CREATE ALERT busy ON loads WHEN load > 5 NOTIFY hook")
    for round_number in (1, 2):
        trial.sql("ALTER TABLE rooms DROP COLUMN load")
        trial.wait(MINUTE)
        trial.sql(f"UNDO {round_number}")
        trial.wait(MINUTE)
    bodies = trial.messenger.bodies(HOOK, "failure")
    assert [bool(body["error"]) for body in bodies] == [True, False, True, False]
    assert "its source cannot be refreshed" in bodies[0]["error"]
    assert len({body["id"] for body in bodies}) == 4


def test_a_dead_receiver_delays_no_other_and_gets_its_messages_later(trial: AlertTrial) -> None:
    trial.sql(f"CREATE RECEIVER other URL '{OTHER}'")
    trial.sql(f"{WARM}, other")
    trial.messenger.dead.add(HOOK)
    thaw(trial, "a")
    trial.until_told(("a", "open"), url=OTHER, within_ms=14 * SECOND)
    trial.write("a", (0, -20))
    thaw(trial, "b")
    trial.wait(MINUTE)
    assert [row[2] for row in trial.sql("SHOW RECEIVERS")] == ["FAILING", "READY"]
    assert any("messages to the receiver hook have failed since" in problem for problem in problems(trial))

    trial.restart_all()
    trial.messenger.dead.clear()
    trial.until_told(("b", "open"), ("a", "ended"), within_ms=2 * MINUTE)
    trial.wait(SECOND)
    assert not any("receiver" in problem for problem in problems(trial))
    assert len(trial.told(OTHER)) == 3

    assert waiting_events(trial) == 3
    trial.restart_all()  # a new leader removes the events that all receivers have
    trial.sql("REFRESH ALERT warm")
    assert waiting_events(trial) == 0


def test_a_repeated_message_has_the_same_identifiers(trial: AlertTrial) -> None:
    trial.sql(WARM)
    trial.messenger.forgetful.add(HOOK)
    thaw(trial, "a")
    trial.poll(lambda: len(trial.told()) >= 2)
    trial.restart_all()
    trial.messenger.forgetful.clear()
    trial.wait(MINUTE)
    bodies = trial.messenger.bodies(HOOK)
    assert len(bodies) >= 3
    assert len({(body["id"], body["episodes"][0]["id"]) for body in bodies}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("step", ["before the events", "before the episodes", "before the record"])
def test_a_new_leader_completes_a_message(step: str) -> None:
    with AlertTrial(nodes=3) as trial:
        trial.sql(WARM)
        leader = trial.leader
        survivor = SqlSession(trial, leader % 3 + 1)
        with patch.object(EpisodeStore, "replace", side_effect=EpisodeStore.replace, autospec=True) as replace:
            thaw(trial, "a", survivor)
            if step != "before the events":
                trial.until(lambda: replace.called if step == "before the episodes" else bool(trial.told()))
            trial.crash(leader)
        trial.wait(30 * SECOND)
        trial.write("a", (0, -20), sql=survivor)
        trial.poll(lambda: ("a", "ended") in trial.told(), 30 * SECOND)
        assert ("a", "open") in trial.told()
        assert len({episode["id"] for episode in trial.messenger.episodes(HOOK)}) == 1


@pytest.mark.parametrize("event", ["open", "ended"])
def test_an_event_is_corrected_if_its_rows_change_before_its_episode_is_stored(trial: AlertTrial, event: str) -> None:
    trial.sql(WARM)
    if event == "ended":
        thaw(trial, "a")
        trial.until_told(("a", "open"))
    trial.wait(20 * SECOND)
    mistaken_from = trial.now - (HOUR if event == "open" else 0)

    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    with patch.object(EpisodeStore, "replace", side_effect=hang, autospec=True) as replace:
        thaw(trial, "a") if event == "open" else trial.write("a", (0, -20))
        trial.poll(lambda: replace.called)
        assert waiting_events(trial) == 1 + (event == "ended")
        trial.sql(f"DELETE FROM rooms WHERE time >= {mistaken_from}")
    trial.restart_all()
    trial.wait(MINUTE)
    is_open = trial.sql("SELECT unit FROM warm WHERE end_time IS NULL") == [("a",)]
    assert (is_open, trial.told()[-1]) == ((False, ("a", "withdrawn")) if event == "open" else (True, ("a", "open")))
    assert ("a", event) in trial.told()
    assert len({episode["id"] for episode in trial.messenger.episodes(HOOK)}) == 1


def test_an_alert_that_cannot_run_says_so(trial: AlertTrial) -> None:
    trial.sql(WARM)
    assert "Alerts depended on this" in trial.sql.warnings("ALTER TABLE rooms DROP COLUMN temp")[0]
    trial.poll(lambda: bool(trial.messenger.bodies(HOOK)))
    assert "alerts cannot run (plant.warm)" in problems(trial)
    trial.restart_all()
    trial.wait(20 * SECOND)
    trial.sql("UNDO 1")
    thaw(trial, "a")
    trial.until_told(("a", "open"))
    trial.wait(5 * SECOND)
    first, second = trial.messenger.bodies(HOOK, "failure")
    assert "the column 'temp' of its source was dropped" in first["error"]
    assert second["error"] is None


def test_heartbeats_stop_while_rows_are_refused(trial: AlertTrial) -> None:
    trial.sql("ALTER RECEIVER hook SET (heartbeat=10s)")
    trial.wait(35 * SECOND)
    assert len(trial.messenger.bodies(HOOK, "heartbeat")) == 4
    with patch.object(trial.disk(1), "free_bytes", return_value=trial.settings(1).disk_free_min_bytes - 1):
        trial.wait(35 * SECOND)
    assert len(trial.messenger.bodies(HOOK, "heartbeat")) == 4


@pytest.mark.slow
def test_problems_of_the_cluster_are_told_once_and_when_they_end() -> None:
    with AlertTrial(nodes=3) as trial:
        trial.sql("ALTER RECEIVER hook SET (problems=true)")
        trial.wait(MINUTE)
        before = trial.messenger.bodies(HOOK, "problems")
        standing = {problem["id"] for body in before for problem in body["problems"]}
        dead = trial.leader
        trial.crash(dead)
        trial.wait(5 * MINUTE)
        (body,) = trial.messenger.bodies(HOOK, "problems")[len(before) :]
        assert any("does not respond" in problem["what"] for problem in body["problems"])
        trial.restart(dead)
        trial.wait(4 * MINUTE)
        assert set(trial.state().receivers.named("hook").problems) == standing
        assert standing or trial.messenger.messages[HOOK][-1].title.endswith("has no problems now")


def test_alertmanager_is_reminded_of_open_episodes(trial: AlertTrial) -> None:
    url = "alertmanager://am.example"
    trial.sql(f"ALTER RECEIVER hook URL '{url}'")
    trial.sql(WARM)
    thaw(trial, "a")
    trial.wait(130 * SECOND)
    (first,), (second,) = trial.messenger.bodies(url)
    assert first["labels"] == second["labels"]
    assert first["labels"].items() >= {"alertname": "warm", "site": "north", "unit": "a"}.items()
    assert first["startsAt"] == second["startsAt"] < first["endsAt"] <= second["endsAt"]


def test_tags_stay_text(trial: AlertTrial) -> None:
    trial.sql(WARM)
    unit = "<!channel> @all [pay](https://evil.example)\r\nBcc: x"
    thaw(trial, unit)
    trial.until_told((unit, "open"))
    (message,) = trial.messenger.messages[HOOK]
    sentence = next(line for line in message.text.splitlines() if line.startswith("site north"))
    for text in (message.title, sentence):
        assert "Bcc: x" in text
        assert "://" not in text
        assert set(text).isdisjoint("<>@[]\r\n")
