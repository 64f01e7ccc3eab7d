"""The table of kept messages, and the statements that select from it, against a dictionary of its rows."""

from collections import Counter
from random import Random
from typing import Any

import pytest

from iotdb_cluster.common.kept_messages import KeptContent, KeptRow, PayloadFormat
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.mqtt import kept_table
from iotdb_cluster.coordinator.mqtt.kept_table import KeptTable, MessageKey, encode_content
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

TOPICS = "a", "a/b", "a/b/c", "a/", "ab", "a.b/c", "b/b", "a/b\n/c"
FILTERS = "#", "a", "a/#", "a/+", "+/b", "a/b/#", "a.b/+", "a/+/c", "+"
Rows = dict[MessageKey, dict[str, Any]]


def new_table(trial: Trial) -> KeptTable:
    """Return the table of the shared cluster, without the rows of earlier tests."""
    SqlSession(trial)("DISCARD MQTT MESSAGES")
    return trial.nodes[1].coordinator.mqtt.kept_table


def matches(topic_filter: str, topic: str) -> bool:
    wanted, levels = topic_filter.split("/"), topic.split("/")
    if wanted[-1] == "#":
        wanted, levels = wanted[:-1], levels[: len(wanted) - 1]
    return len(wanted) == len(levels) and all(want in ("+", level) for want, level in zip(wanted, levels, strict=True))


def fill(trial: Trial, table: KeptTable, rng: Random) -> Rows:
    """Write waiting, replayed and superseded rows in a few bursts."""
    rows: Rows = {}
    for number in range(30):
        if rng.random() < 0.3:
            trial.simulation.run_until(5)
        content = KeptContent(PayloadFormat.TREE, [KeptRow(number, "root.a.d", values={"v": 1})])
        rows[table.new_key()] = {
            "user_name": rng.choice(("anna", "o'neil")),
            "account": "",
            "address": f"host{number}",
            "topic": rng.choice(TOPICS),
            "sample": f"sample{number}",
            "error": f"error{number}",
            "content": encode_content(content)[0],
            "bytes": rng.choice((10, 10, 30, 0, -1)),
        }
    assert list(rows) == sorted(rows)
    trial.run(table.write({key: encoded(row) for key, row in rows.items()}))
    return rows


def encoded(row: dict[str, Any]) -> dict[str, Any]:
    return {name: value.encode() if isinstance(value, str) else value for name, value in row.items()}


def stored_keys(trial: Trial, table: KeptTable) -> list[MessageKey]:
    return sorted(MessageKey(*row) for row in trial.run(table.select("time, writer, sequence", "true", among="true")))


@pytest.mark.parametrize(("page_bytes", "planned_times"), [(1, 99), (40, 99), (41, 3), (10**6, 2)])
def test_pages_and_topics_have_each_waiting_message_once_and_the_newest_first(
    trial: Trial, page_bytes: int, planned_times: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in ("PAGE_BYTES", page_bytes), ("PLANNED_TIMES_MAX", planned_times):
        monkeypatch.setattr(kept_table, name, value)
    table = new_table(trial)
    rows = fill(trial, table, Random(page_bytes))
    waiting = sorted((key for key, row in rows.items() if row["bytes"] > 0), reverse=True)

    async def pages() -> list[list[MessageKey]]:
        return [[message.key for message in page] async for page in table.pages("user_name = 'anna'")]

    selected = [key for key in waiting if rows[key]["user_name"] == "anna"]
    expected: list[list[MessageKey]] = []
    for number, time in enumerate(dict.fromkeys(key.time for key in selected)):
        if number % planned_times == 0 or sum(rows[key]["bytes"] for key in expected[-1]) >= page_bytes:
            expected.append([])
        expected[-1] += [key for key in selected if key.time == time]
    assert trial.run(pages()) == expected

    counts = Counter(rows[key]["topic"] for key in waiting)
    latest = {rows[key]["topic"]: key for key in reversed(waiting)}
    topics = [
        (
            topic,
            counts[topic],
            key.time,
            "{user_name} at {address}".format_map(row := rows[key]),
            row["error"],
            row["sample"],
        )
        for topic, key in sorted(latest.items(), key=lambda item: (-item[1].time, item[0]))
    ]
    assert [trial.run(table.topics(count)) for count in (2, 99)] == [topics[:2], topics]


@pytest.mark.parametrize("seed", range(3))
def test_discard_removes_and_counts_exactly_the_selected_rows(trial: Trial, seed: int) -> None:
    rng, table = Random(seed), new_table(trial)
    rows = {key: row for key, row in fill(trial, table, rng).items() if row["bytes"]}  # replayed ones are cleaned up
    for topic_filter in (*FILTERS[1 + seed :: 3], "nothing", FILTERS[0]):
        user = rng.choice(("", "anna"))
        selected = [
            key for key, row in rows.items() if matches(topic_filter, row["topic"]) and user in ("", row["user_name"])
        ]
        statement = f"DISCARD MQTT MESSAGES {f'FOR USER {user}' if user else ''} TOPIC '{topic_filter}'"
        assert SqlSession(trial)(statement) == [(len(selected),)]
        rows = {key: row for key, row in rows.items() if key not in selected}
        assert stored_keys(trial, table) == sorted(rows)


def test_keys_of_a_burst_take_the_next_times(trial: Trial) -> None:
    table = new_table(trial)
    trial.simulation.run_until(100)
    now_ms = trial.nodes[1].context.world.clock.wall_ms()
    keys = [table.new_key() for _ in range(70)]
    assert [(key.time - now_ms, int(key.sequence)) for key in keys] == [divmod(number, 32) for number in range(70)]
    assert keys == sorted(keys)


def test_superseded_rows_are_kept_for_thirty_days(trial: Trial) -> None:
    table = new_table(trial)
    trial.simulation.run_until(100)
    writer, cutoff_ms = table.new_key().writer, trial.nodes[1].context.world.clock.wall_ms() - 30 * DAY_MS
    sizes = {
        MessageKey(cutoff_ms + offset, writer, f"0{size + 1}"): size for offset in (-1, 500) for size in (-1, 0, 1)
    }
    trial.run(table.write({key: {"bytes": size} for key, size in sizes.items()}))
    trial.run(table.clean_up())
    assert stored_keys(trial, table) == sorted(
        key for key, size in sizes.items() if size > 0 or (size < 0 and key.time > cutoff_ms)
    )
