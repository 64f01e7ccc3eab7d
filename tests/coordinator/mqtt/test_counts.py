"""Each message, line and value ends in exactly one count. The model knows what it has put into each payload."""

from __future__ import annotations

import json
from collections import Counter
from random import Random
from typing import Any, NamedTuple
from unittest.mock import patch

import pytest

from iotdb_cluster.server.mqtt.line_counts import tally_lines
from tests.coordinator.mqtt.fleet import FORMATS, T0, Fleet
from tests.support.simulated_cluster import Trial

FIELDS = "a", "b", "c"
UNREADABLE = b'{"a":4,"unit":"\xb0C"}', b'{"a":ovf}', b'{"a":9}\n{"a":10}', b"\x01\x02"


class Line(NamedTuple):
    """A record or line as it is sent, and the fate of each of its values. An "unstored" one is kept or rejected."""

    content: Any
    fates: list[str]
    is_comment: bool = False

    @property
    def fate(self) -> str:
        return "skipped" if self.is_comment else overall(self.fates)


def overall(fates: list[str]) -> str:
    return next((fate for fate in ("unstored", "stored", "skipped") if fate in fates), "empty")


def draw_line(rng: Random, fleet: Fleet, time: int) -> Line:
    form = fleet.form
    if form == "lines" and rng.random() < 0.15:
        return rng.choice([Line("", []), Line("# a=1,b=2", [], is_comment=True), Line("rooms a=", ["unstored"])])
    choices: list[tuple[Any, str]] = [(time + 0.5, "stored")] * 6 + [("x, y=z\nw", "unstored")]
    choices += [] if form == "lines" else [(None, "empty")] * 2
    cells = {name: rng.choice(choices) for name in rng.sample(FIELDS, rng.randint(1, 3))}
    if rng.random() < 0.15:
        cells["unknown"] = 1.5, "unstored"
    if form == "rule" and rng.random() < 0.4:
        cells["rssi"] = -70.5, "skipped"
    values = {name: value for name, (value, _) in cells.items()}
    fates = [fate for _, fate in cells.values()]
    stamp: Any = T0 + time
    if "stored" in fates and rng.random() < 0.1:
        stamp = "soon"
        fates = [fate if fate == "skipped" or (fate, form) == ("empty", "rule") else "unstored" for fate in fates]
    if form == "rule":
        return Line(values | {"ts": stamp}, fates)
    if form == "tree":
        row = {"timestamp": stamp, "measurements": [*values], "values": [*values.values()]}
        return Line(row | {"device": f"root.{fleet.name}.d"}, fates)
    fields = ",".join(
        f'{name}="{value}"' if type(value) is str else f"{name}={value}" for name, value in values.items()
    )
    return Line(f"rooms,site=north,unit={fleet.name} {fields} {stamp}", fates)


def draw_message(rng: Random, fleet: Fleet, number: int) -> tuple[str, bytes, list[Line]]:
    topic = f"{fleet.name}/s{number}/{fleet.name}"
    if rng.random() < 0.15:
        return topic, rng.choice(UNREADABLE), [Line(None, ["unstored"])]
    if fleet.form == "rule" and rng.random() < 0.1:
        return f"{topic}/status", b"online", [Line(None, ["skipped"])]
    lines = [draw_line(rng, fleet, 10 * number + index) for index in range(rng.choice([1, 1, 2, 5]))]
    if fleet.form != "lines":
        return topic, json.dumps([line.content for line in lines]).encode(), lines
    lines.append(Line(f"rooms,site=north,unit={fleet.name} a=0.5 {T0 + 10 * number + 9}", ["stored"]))
    return topic, "\n".join(line.content for line in lines).encode() + rng.choice([b"", b"\n"]), lines


@pytest.mark.parametrize("form", FORMATS)
@pytest.mark.parametrize(("seed", "quota"), [(1, 10**8), (2, 10**8), (3, 6_000)])
def test_the_counts_add_up(trial: Trial, form: str, seed: int, quota: int) -> None:
    rng = Random(f"{form} {seed}")
    fleet = Fleet(trial, form)
    for field in FIELDS[1:]:
        fleet.add_field(field)
    if form == "rule":
        options = f"time='ts', fields='a, b, c, unknown', ignore='{fleet.name}/+/+/status'"
        pattern = f"{fleet.name}/{{site}}/{{unit}}"
        fleet.sql(f"CREATE OR REPLACE MQTT RULE {fleet.name} TOPIC '{pattern}' INTO {fleet.table} WITH ({options})")
    counts = fleet.sql.service.published.fates
    before = dict(counts.samples())
    messages = [draw_message(rng, fleet, number) for number in range(60)]
    with patch.object(trial.nodes[1].context.settings, "mqtt_kept_account_bytes_max", quota):
        for start in range(0, len(messages), 4):
            batch = [(topic, payload) for topic, payload, _ in messages[start : start + 4]]
            assert "unacknowledged" not in fleet.send(*batch, is_bridge=True)

    rejections = {row[0]: row for row in fleet.sql("SHOW MQTT REJECTIONS") if row[0].startswith(f"{fleet.name}/")}
    assert set(rejections) == {topic for topic, _, lines in messages if "unstored" in [line.fate for line in lines]}
    expected = Counter[tuple[str, ...]]()
    for topic, _, lines in messages:
        is_kept = topic in rejections and rejections[topic][2] == rejections[topic][7]
        fates = [("message", overall([line.fate for line in lines])), *(("line", line.fate) for line in lines)]
        fates += [("value", fate) for line in lines for fate in line.fates]
        expected.update((unit, fate.replace("unstored", "kept" if is_kept else "rejected")) for unit, fate in fates)
    assert +Counter({key: int(count - before[key]) for key, count in counts.samples()}) == expected
    assert (expected["message", "rejected"] > 0) == (quota < 10**8)
    assert sum(fleet.sql(_count_query(fleet))[0]) == expected["value", "stored"]
    if form == "rule":
        (row,) = [row for row in fleet.sql("SHOW MQTT RULES") if row[0] == fleet.name]
        fates_of_columns = "stored", "rejected", "kept", "empty", "skipped"
        assert [*row[5:7], *row[12:]] == [expected["message", fate] for fate in fates_of_columns]


def _count_query(fleet: Fleet) -> str:
    return f"SELECT count(a), count(b), count(c) FROM {f'root.{fleet.name}.d' if fleet.form == 'tree' else fleet.table}"


@pytest.mark.parametrize(
    ("payload", "lines", "values"),
    [
        (b"m,t=1,u=2 a=1,b=2 5\nm a=1\n", 2, 3),
        (b"m a=1\r\nm,t=1 a=1,b=2\r\n", 2, 3),
        (rb'm\ x,t\ =a\=b a\==1,b="c=\" d,e=f" 5', 1, 2),
        (b'  m  a="x\ny=1",b=1  5\nm a=2', 2, 3),
    ],
)
def test_escapes_and_strings_do_not_count_as_values(payload: bytes, lines: int, values: int) -> None:
    tally = tally_lines(payload, {})
    assert (tally.stored_lines, tally.stored_values) == (lines, values)
