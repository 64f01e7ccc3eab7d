"""Runs the manual's rules on a real node, with messages that arrive directly and through its Mosquitto bridge."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from click.testing import CliRunner

from iotdb_cluster.cli.doctor import doctor
from iotdb_cluster.cli.main import main
from tests.coordinator.write.table_interfaces import run
from tests.support.mosquitto import broker_with_bridge
from tests.support.mqtt_packets import Link, ack, connect, message, publish
from tests.support.write_interfaces import ROOT, Target, rows_of, unique, until

pytestmark = pytest.mark.slow

MANUAL = (ROOT / "docs" / "mqtt.md").read_text()
T0 = 1_772_341_200_000  # 2026-03-01T05:00:00Z
ARRIVAL = "arrival"


class Recipe(NamedTuple):
    """A rule of the manual, its messages, and the rows that the manual shows for its table and for each query."""

    rule: str
    messages: list[list[str]]
    results: dict[str, list[dict[str, str]]]

    @classmethod
    def parse(cls, section: str) -> Recipe:
        rule, *queries = re.findall(r"```sql\n(.*?);\n```", section, re.DOTALL)
        (messages,) = re.findall(r"```text\n(.*?)\n```", section, re.DOTALL)
        (table,) = re.findall(r" INTO (\S+)", rule)
        shown = []
        for text in re.findall(r"(?:^\|.*\n)+", section, re.MULTILINE):
            names, _, *rows = ([cell.strip() for cell in line.split("|")[1:-1]] for line in text.splitlines())
            shown.append([dict(zip(names, row, strict=True)) for row in rows])
        results = dict(zip([f"SELECT * FROM {table} ORDER BY time", *queries], shown, strict=True))
        return cls(rule, [line.split(" ", 1) for line in messages.splitlines()], results)


RECIPES = list(map(Recipe.parse, MANUAL.partition("\n## Recipes\n")[2].partition("\n## ")[0].split("\n### ")[1:]))


def as_shown(name: str, cell: Any, began_ms: int) -> str:
    """Write a cell as the manual does."""
    if name != "time":
        return "" if cell is None else cell if isinstance(cell, str) else json.dumps(cell)
    if began_ms <= cell <= time.time() * 1000:
        return ARRIVAL
    return datetime.fromtimestamp(cell / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def records(target: Target, sql: str) -> list[dict[str, Any]]:
    result = json.loads(target.http("POST", "/rest/table/v1/query", {"sql": sql}))
    assert "values" in result, result
    return [dict(zip(result["column_names"], row, strict=True)) for row in result["values"]]


@contextmanager
def bridged(target: Target, user: str, directory: Path, options: str = "") -> Iterator[Link]:
    """Start a broker with the manual's bridge, and return a connection to it."""
    with (
        broker_with_bridge([target.mqtt_port], user, directory, options) as broker,
        closing(Link(broker.port, connect())) as link,
    ):
        yield link
    assert broker.connections() == 1, "the bridge had to reconnect"


@pytest.mark.parametrize("route", ["direct", "bridge"])
def test_each_recipe_stores_its_payload(target: Target, tmp_path: Path, route: str) -> None:
    user = target.user()
    databases = "home", "farm", "plant"
    run(target, *(f"DROP MQTT RULE {rule['name']}" for rule in records(target, "SHOW MQTT RULES")))
    run(target, *(f"DROP DATABASE IF EXISTS {name}" for name in databases), *(recipe.rule for recipe in RECIPES))
    run(target, *(f"GRANT INSERT, CREATE ON DATABASE {name} TO USER {user}" for name in databases))
    messages = [message for recipe in RECIPES for message in recipe.messages]
    assert len(RECIPES) == MANUAL.count(" INTO home.") + MANUAL.count(" INTO farm.") + MANUAL.count(" INTO plant.") > 0

    def handled() -> int:
        return sum(rule["stored"] + rule["ignored"] + rule["kept"] for rule in records(target, "SHOW MQTT RULES"))

    rejections = target.metric("iotdb_mqtt_rejections_total")
    began_ms = int(time.time() * 1000)
    with (
        closing(Link(target.mqtt_port, connect(user=user))) if route == "direct" else bridged(target, user, tmp_path)
    ) as link:
        for topic, payload in messages:
            assert link.exchange(publish(1, payload.encode(), topic=topic)) == ack(0x40, 1)
        assert until(lambda: handled() == len(messages), 20)
    assert {rule["last_error"] for rule in records(target, "SHOW MQTT RULES")} == {None}
    for recipe in RECIPES:
        for query, expected in recipe.results.items():
            rows = records(target, query)
            assert [{name: as_shown(name, cell, began_ms) for name, cell in row.items()} for row in rows] == expected
    assert target.metric("iotdb_mqtt_rejections_total") == rejections


def test_each_example_of_the_reference_gives_its_rows(target: Target) -> None:
    page = (ROOT / "docs" / "mqtt-rules.md").read_text()
    patterns = re.findall(r"^\| `(plant/.*?)` \| `(.*?)` \| `(.*?)` \| (.*) \|$", page, re.MULTILINE)
    options = re.findall(r"^\| `(\w+='.*?)` \| `(.*?)` \| (.*) \|$", page, re.MULTILINE)
    examples = [(pattern, "", *rest) for pattern, *rest in patterns]
    examples += [("plant/{machine}", f"WITH ({option})", "plant/oven", *rest) for option, *rest in options]
    assert len(examples) == page.count("| machine: ") > 0
    for pattern, clause, topic, payload, shown in examples:
        preview = f"PREVIEW MQTT RULE TOPIC '{pattern}' INTO examples.t {clause} FOR '{topic}' PAYLOAD '{payload}'"
        rows = [[f"{name}: {cell}" for name, cell in row.items() if name != "time"] for row in records(target, preview)]
        assert "; ".join(map(", ".join, rows)) == shown


@pytest.mark.parametrize("version", ["mqttv311", "mqttv50"])
def test_forbidden_or_oversized_message_does_not_stop_a_bridge(target: Target, tmp_path: Path, version: str) -> None:
    device = f"root.bridged.{unique('d')}"
    target.run(f"CREATE TIMESERIES {device}.v DOUBLE")
    user = target.user("WRITE_DATA ON root.bridged.**")
    with bridged(target, user, tmp_path, f"bridge_protocol_version {version}") as link:
        link.acknowledged(message(device, 0, name="fresh"), b"x" * 2**21, *(message(device, at) for at in range(200)))
        assert until(lambda: len(rows_of(target.admin, f"SELECT v FROM {device}")) == 200, 20)
    assert any(f"{device}.fresh" in row["error"] for row in records(target, "SHOW MQTT REJECTIONS"))


def test_doctor_and_show_report_what_no_replay_can_store(target: Target) -> None:
    def findings(text: str) -> list[bool]:
        report = CliRunner().invoke(doctor, ["-p", str(target.cluster.member(1).nodetool_port), "--json"]).output
        return [finding["wrong"] for finding in json.loads(report)["findings"] if text in finding["what"]]

    def rejections() -> list[tuple[Any, ...]]:
        rows = records(target, "SHOW MQTT REJECTIONS")
        return [(row["rule"], row["messages"], row["sample"]) for row in rows if row["topic"] == "lab/a"]

    target.run("DISCARD MQTT MESSAGES")
    with closing(Link(target.mqtt_port, connect())) as link:
        for payload in b"\xff", b"[high":
            link.exchange(publish(1, payload, topic="lab/a"))
        assert rejections() == [(None, 2, "[high")]
        assert findings("waiting on the topic 'lab/a'") == [True, True]
        target.run("CREATE MQTT RULE lab TOPIC 'lab/{id}' INTO lab.t")  # in a session of the tree
        assert rejections() == [("lab", 2, "[high")]
        for payload in b"1.5", b"{high":
            link.exchange(publish(1, payload, topic="lab/a"))
        assert link.exchange(publish(1, b"frame 7" + bytes(2_000_000), topic="camera")) == ack(0x40, 1)
    assert rejections() == [("lab", 3, "{high")]
    (rule,) = [rule for rule in records(target, "SHOW MQTT RULES") if rule["name"] == "lab"]
    assert (rule["stored"], rule["kept"], rule["rejected"]) == (1, 1, 0)
    assert rule["last_error"].startswith("lab/a: the payload is not valid JSON")
    assert findings("mqtt_max_message_size") == [True]
    (camera,) = [row for row in records(target, "SHOW MQTT REJECTIONS") if row["topic"] == "camera"]
    assert (camera["waiting"], camera["sample"][:7], "mqtt_max_message_size" in camera["error"]) == (1, "frame 7", True)


def test_rule_continues_the_columns_of_an_imported_history(target: Target, tmp_path: Path) -> None:
    def reading(number: int) -> str:
        return json.dumps({"ts": T0 + number, "id": "a", "ENERGY": {"Power": number + 0.5}, "acc": [1.5, 2.5]})

    (tmp_path / "history.jsonl").write_text(f"{reading(0)}\n{reading(1)}\n")
    run(target, "CREATE DATABASE old", "CREATE MQTT RULE old TOPIC 'old' INTO old.t WITH (time='ts', tags='id')")
    options = ["-p", str(target.port), "-u", "root", "-pw", "root", "--database", "old", "--table", "t", "--tag", "id"]
    try:
        code = main(["import", str(tmp_path / "history.jsonl"), *options])
    except SystemExit as ended:
        code = ended.code
    assert not code
    with closing(Link(target.mqtt_port, connect())) as link:
        link.exchange(publish(1, reading(2).encode(), topic="old"))
    expected = [{"time": T0 + n, "id": "a", "energy.power": n + 0.5, "acc.0": 1.5, "acc.1": 2.5} for n in range(3)]
    assert records(target, "SELECT * FROM old.t ORDER BY time") == expected
