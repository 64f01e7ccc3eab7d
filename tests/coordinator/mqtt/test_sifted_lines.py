"""The short path for the lines of a fleet with a mistake gives the results of the general one, at a rule's cost."""

from __future__ import annotations

import time
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from msgspec import structs

from iotdb_cluster.coordinator.mqtt import line_writer
from iotdb_cluster.coordinator.mqtt.kept_table import ONLY_PAYLOAD, decode_content
from iotdb_cluster.tables.line_protocol.lines import Rejections
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules, parse
from iotdb_cluster.tables.mqtt.kept_lines import rows_of_lines
from iotdb_cluster.tables.mqtt.plain_lines import read_plain_lines
from tests.coordinator.mqtt.fleet import T0, Fleet, Message
from tests.support.simulated_cluster import Trial

VALID = ["1", "-2.5", "1e3", ".5", "7i", "-7i", "7u", "t", "False", '"x"', '""', '"a b,c=d"', '"é"']
INVALID = ["", "1e999", "+1", "-7u", "9" * 19 + "i", "9" * 19 + "u", "nan", "1_0", '"a', '"a"b', r'"a\"b"', "i", "0x1"]
NAMES = ["a", "b", "B", "é", "a.b", "time", "Time", "a\\ b", "#a", 'a"', "a\tb", "", "x" * 300]
STAMPS = ["", " 5", f" {T0}", f" {T0}000001", " -5", "  5", " 5 ", " 5\r", " x", " " + "9" * 19, " 4999999999999999"]


def test_plain_lines_are_read_as_by_the_parser() -> None:
    rng = Random(1)
    plain = 0

    def pick(choices: list[str], usual: int) -> str:
        return rng.choice(choices[:usual] if rng.random() < 0.85 else choices)

    for _ in range(1_500):
        clock = LineTimeRules(0, rng.choice(["ms", "ns"]), T0 * 10**6, exact=rng.random() < 0.2)
        tags = "".join(f",{pick(['k', 'l', *NAMES], 2)}={pick(NAMES, 5)}" for _ in range(rng.randrange(3)))
        fields = ",".join(f"{pick(NAMES, 5)}={pick(VALID + INVALID, len(VALID))}" for _ in range(rng.randint(1, 2)))
        payload = f"{pick(NAMES, 5)}{tags} {fields}{pick(STAMPS, 4)}".encode()
        if (lines := read_plain_lines(payload, clock)) is not None:
            plain += 1
            (row,) = rows_of_lines(parse(payload, clock, Rejections())).values()
            (line,) = lines
            assert row == line.row(list(line.values), clock), payload
            assert {name: type(value) for name, value in row.values.items()} == {
                name: type(value) for name, value in line.values.items()
            }
    assert plain > 400


def random_message(rng: Random, fleet: Fleet, step: int) -> Message:
    lines = []
    for _ in range(rng.choice([1, 1, 3])):
        site = rng.choice(["site=north"] * 5 + ["site=east", "Site=north", "floor=1,site=north", "floor=1"])
        unit = rng.choice([fleet.name] * 7 + ["other"])
        choices = {
            "a": ["1.5", "2i", "2.5", '"text"'],
            "n": ["1i", "2i", "1.5"],
            "co2": ["4"],
            "typed": ["1", "1i", "t"],
            "Fw": ['"1"'],
            "A": ["3"],
        }
        names = rng.sample(["a", "n", "co2", "Fw", "typed"] + ["A"] * (rng.random() < 0.2), rng.randint(1, 3))
        fields = ",".join(f"{name}={rng.choice(choices[name])}" for name in names)
        stamp = rng.choice([T0 + 10 * step + rng.randrange(4)] * 8 + [T0 - 10**9 + step, "x"])
        lines.append(f"{rng.choice(['rooms'] * 5 + ['halls'])},{site},unit={unit} {fields} {stamp}")
    return f"{fleet.name}/{step:03}", "\n".join(lines)


def outcome(trial: Trial, seed: int) -> list[Any]:
    """Return the fates, stored rows and kept rows of generated messages, without the name of their fleet."""
    fleet = Fleet(trial, "lines")
    fleet.add_field("n", "INT32")
    fleet.limit_to_own_device(f"DATABASE {fleet.name}")
    rng = Random(seed)
    fleet.publish({"t": -1, "a": 0.5, "co2": 1})
    fleet.publish({"t": -2, "typed": 0.5}, user="root")  # a column of line protocol has its type only in this week
    fates = []
    for step in range(50):
        if step == 35:
            fleet.sql(f"ALTER TABLE {fleet.table} RENAME COLUMN site TO place")
        fates += fleet.send(random_message(rng, fleet, step))
    condition = f"user_name = '{fleet.name}' AND NOT ({ONLY_PAYLOAD})"
    kept = fleet.sql(f'SELECT topic, content FROM "system/mqtt".kept_messages WHERE {condition}')
    rows = [
        (topic, structs.replace(row, labels=sorted(row.labels.items()), values=sorted(row.values.items())))
        for topic, content in sorted(kept)
        for row in decode_content(content).rows
        if row.source
    ]
    stored = fleet.sql(f"SELECT * FROM {fleet.table} ORDER BY time")
    return [repr(item).replace(fleet.name, "fleet") for item in (*fates, *stored, *rows)]


@pytest.mark.parametrize("seed", range(2))
def test_sifting_changes_neither_the_stored_nor_the_kept_values(trial: Trial, seed: int) -> None:
    with patch.object(line_writer, "SIFTED_BYTES_MAX", 0):
        expected = outcome(trial, seed)
    assert outcome(trial, seed) == expected


@pytest.mark.parametrize("mistake", ["field", "tag", "type", "site", "table"])
def test_ordinary_lines_with_a_common_mistake_are_not_parsed(trial: Trial, mistake: str) -> None:
    fleet = Fleet(trial, "lines", is_timed=False)
    fleet.limit_to_own_device()
    topic, payload = fleet.message({"a": 1.5})
    assert fleet.send((topic, payload)) == ["stored"]
    old, new = {
        "field": ("a=", "b=1,a="),
        "tag": (" a=", ",floor=1 a="),
        "type": ("1.5", "true"),
        "site": ("north", "east"),
        "table": ("rooms", "halls"),
    }[mistake]
    message = topic, payload.replace(old, new)
    assert fleet.send(message) == ["kept"]
    with patch("iotdb_cluster.tables.line_protocol.parser.parse_chunk", side_effect=AssertionError):
        assert fleet.send(message, message) == ["kept"] * 2
    kept = fleet.sql(f"SELECT content FROM \"system/mqtt\".kept_messages WHERE user_name = '{fleet.name}'")
    assert len({decode_content(content).rows[0].time for (content,) in kept}) == 3


def test_a_line_with_a_new_field_costs_about_as_much_as_under_a_rule(trial: Trial) -> None:
    fleets = [Fleet(trial, form) for form in ("rule", "lines")]
    cpu_s: dict[str, list[float]] = {"rule": [], "lines": []}
    for step in range(6):
        for fleet in fleets:
            began_s = time.process_time()
            for offset in range(10):
                assert fleet.publish({"t": 10 * step + offset, "a": 1.5, "b": 2.5}) == ["kept"]
            cpu_s[fleet.form].append(time.process_time() - began_s)
    assert min(cpu_s["lines"]) < 1.6 * min(cpu_s["rule"]), cpu_s
