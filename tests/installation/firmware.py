"""The habits of a device, the JSON that it publishes, and the MQTT rule that reads it."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any, NamedTuple

from tests.installation.model import FIELDS, Row

TIME_UNITS = {"ms": 1, "us": 1_000, "ns": 1_000_000}
# What a logger records before its clock is set. No rule can store these.
UNSET_TIMES = ({"t": 0}, {"t": None}, {"t": "n/a"}, {})


def iso_time(time: int) -> str:
    return (datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=time)).isoformat()


class Firmware(NamedTuple):
    is_old: bool = False  # it never learns the new name of a tag
    corrects: bool = False  # it sends further values for earlier times
    omits_fields: bool = False

    @classmethod
    def draw(cls, rng: Random) -> Firmware:
        return cls(*(rng.random() < 0.5 for _ in cls._fields))

    def names(self, present: Mapping[str, str]) -> dict[str, str]:
        return {**present, "site": "site", "unit": "unit"} if self.is_old else dict(present)


class JsonForm(NamedTuple):
    """The layout of the messages of the device that a rule serves."""

    time_unit: str = "ms"  # empty for ISO 8601
    has_site_in_topic: bool = True
    is_nested: bool = False
    is_batched: bool = False
    odd_record: Mapping[str, Any] | None = None  # each batch has it
    terminator: str = ""

    @classmethod
    def draw(cls, rng: Random) -> JsonForm:
        is_batched = rng.random() < 0.6
        return cls(
            time_unit=rng.choice(("", *TIME_UNITS)),
            has_site_in_topic=rng.random() < 0.5,
            is_nested=rng.random() < 0.3,
            is_batched=is_batched,
            odd_record=rng.choice(UNSET_TIMES) if is_batched and rng.random() < 0.6 else None,
            terminator=rng.choice(("", "", "\r\n", "\0")),
        )

    def topic(self, site: str, unit: str) -> str:
        return f"json/{site}/{unit}" if self.has_site_in_topic else f"json/{unit}"

    def payloads(self, names: Mapping[str, str], rows: Sequence[Row]) -> list[str]:
        def record(row: Row, time: Mapping[str, Any]) -> dict[str, Any]:
            values = {names[name]: value for name in FIELDS if (value := getattr(row, name)) is not None}
            site = {} if self.has_site_in_topic else {"Plant": row.site}
            return {**time, **site, **({"data": values} if self.is_nested else values)}

        per_ms = TIME_UNITS.get(self.time_unit)
        records = [record(row, {"t": row.time * per_ms if per_ms else iso_time(row.time)}) for row in rows]
        if self.odd_record is not None:
            records.insert(rows[0].time % (len(rows) + 1), record(rows[0], self.odd_record))
        return [json.dumps(message) + self.terminator for message in ([records] if self.is_batched else records)]

    def rule(self, names: Mapping[str, str]) -> Rule:
        options = {"time": "t"}
        if not self.has_site_in_topic:
            options["tags"] = f"Plant AS {names['site']}"
        if self.is_nested:
            options["fields"] = "data"
        return Rule(self.topic(f"{{{names['site']}}}", f"{{{names['unit']}}}"), names["table"], options)

    def wrong_rules(self, rule: Rule) -> list[Rule]:
        """Return the rules with one slip each, which store nothing."""
        slips = [{name: value[0].swapcase() + value[1:]} for name, value in rule.options.items()]
        if self.time_unit:
            slips += [{"time_unit": unit} for unit in TIME_UNITS if unit != self.time_unit]
        return [
            rule._replace(topic=rule.topic.replace("json", "jsno")),
            rule._replace(table="cold.mistyped"),
            *(rule._replace(options=rule.options | slip) for slip in slips),
        ]


class Rule(NamedTuple):
    topic: str
    table: str
    options: dict[str, str]

    @property
    def statement(self) -> str:
        options = ", ".join(f"{name}='{value}'" for name, value in self.options.items())
        topic = self.topic.replace("{", "{{").replace("}", "}}")
        return f"CREATE OR REPLACE MQTT RULE rooms TOPIC '{topic}' INTO {self.table} WITH ({options})"
