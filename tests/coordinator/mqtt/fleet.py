"""Devices that publish the same readings in each format, to simulated nodes."""

from __future__ import annotations

import asyncio
import json
from types import SimpleNamespace
from typing import Any

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.kept_messages import UnstoredValues
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.server.mqtt.ingest import Ingest
from iotdb_cluster.server.mqtt.packets import Publish
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.support.write_interfaces import unique

T0 = 1_700_000_000_000
TABLE_FORMATS = ("rule", "lines")
FORMATS = (*TABLE_FORMATS, "tree")
Message = tuple[str, str | bytes]  # the topic and the payload


def fate_of(error: CallerError | None) -> str:
    """Name an outcome. A message is "kept" for a replay; of a "dropped" one, at most the payload is."""
    if error is None or isinstance(error, UnstoredValues):
        return "kept" if error else "stored"
    return "dropped" if outcome_of(error).is_final else "unacknowledged"


class Fleet:
    """A database with the field `a`, and an account of the same name that may write its own device but add nothing."""

    def __init__(self, trial: Trial, form: str, *, is_timed: bool = True) -> None:
        self.form = form
        self.name = name = unique("fleet")
        self.table = f"{name}.rooms"
        self._is_timed = is_timed
        self.move_to(trial)
        if form == "tree":
            self.sql(f"CREATE DATABASE root.{name}")
            self.add_field("a")
        else:
            self.sql(f"CREATE DATABASE {name}")
            self.create_table()
        if form == "rule":
            options = "WITH (time='ts')" if is_timed else ""
            self.sql(f"CREATE MQTT RULE {name} TOPIC '{name}/{{site}}/{{unit}}' INTO {self.table} {options}")
        self.add_user(name)
        self.grant(name)

    def move_to(self, trial: Trial) -> None:
        self.trial = trial
        self.sql = SqlSession(trial, tables=self.form != "tree")

    def create_table(self, columns: str = "site TAG, unit TAG, a DOUBLE") -> None:
        self.sql(f"CREATE TABLE {self.table} ({columns})")

    def add_user(self, user: str) -> None:
        self.sql(f"CREATE USER {user} 'secret-1843'")

    def grant(self, user: str) -> None:
        if self.form == "tree":
            self.sql(f"GRANT WRITE_DATA ON root.{self.name}.** TO USER {user}")
        else:
            self.sql(f"GRANT INSERT ON {self.table} WHERE unit = '{self.name}' TO USER {user}")

    def grant_all(self) -> None:
        """Let the account write every device, and add columns."""
        self.sql(f"GRANT INSERT, CREATE, ALTER ON DATABASE {self.name} TO USER {self.name} FORCE")

    def limit_to_own_device(self, scope: str = "") -> None:
        """Replace the account's grant with one on its own device at the site `north`."""
        self.sql(f"REVOKE INSERT ON {self.table} FROM USER {self.name}")
        condition = "site = 'north' AND unit = current_user"
        self.sql(f"GRANT INSERT ON {scope or self.table} WHERE {condition} TO USER {self.name}")

    def add_field(self, field: str, kind: str = "DOUBLE") -> None:
        if self.form == "tree":
            self.sql(f"CREATE TIMESERIES root.{self.name}.d.{field} {kind}")
        else:
            self.sql(f"ALTER TABLE {self.table} ADD COLUMN {field} {kind}")

    def message(self, *readings: dict[str, Any], site: str = "north", unit: str = "") -> tuple[str, str]:
        """Encode readings, whose key `t` is the offset of the time."""
        unit = unit or self.name
        topic = f"{self.name}/{site}/{unit}"
        rows = [(T0 + each.get("t", 0), {key: each[key] for key in each if key != "t"}) for each in readings]
        if self.form == "rule":
            return topic, json.dumps([values | ({"ts": time} if self._is_timed else {}) for time, values in rows])
        if self.form == "tree":
            device = f"root.{self.name}.d"
            return topic, json.dumps(
                [
                    {"device": device, "timestamp": time, "measurements": [*values], "values": [*values.values()]}
                    for time, values in rows
                ]
            )
        lines = []
        for time, values in rows:
            fields = ",".join(f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in values.items())
            lines.append(f"rooms,site={site},unit={unit} {fields}" + (f" {time}" if self._is_timed else ""))
        return topic, "\n".join(lines)

    async def deliver(self, *messages: Message, user: str = "", node: int = 1, is_bridge: bool = False) -> list[str]:
        sql = SqlSession(self.trial, node, user or self.name, tables=False)
        ingest = Ingest(SimpleNamespace(clients=sql.service), asyncio.ensure_future)
        packets = [Publish(1, 1, topic, data.encode() if isinstance(data, str) else data) for topic, data in messages]
        return list(map(fate_of, await ingest.store(sql.session, "client", packets, is_bridge=is_bridge)))

    def send(self, *messages: Message, **sender: Any) -> list[str]:
        return self.trial.run(self.deliver(*messages, **sender))

    def publish(self, *readings: dict[str, Any], **sender: Any) -> list[str]:
        """Send a message for each reading, and return their fates."""
        return self.send(*map(self.message, readings), **sender)

    def replay(self) -> tuple[int, ...]:
        return self.sql(f"REPLAY MQTT MESSAGES TOPIC '{self.name}/#'")[0]

    def waiting(self) -> list[tuple[int, str]]:
        """Return the number of waiting messages and the latest error of each topic."""
        rows = self.sql("SHOW MQTT REJECTIONS")
        return [(row[7], row[5]) for row in rows if row[0].startswith(f"{self.name}/") and row[7]]

    def rows(self, columns: str = "a, b") -> list[tuple[Any, ...]]:
        source = f"root.{self.name}.d" if self.form == "tree" else f"{self.table} ORDER BY time"
        return self.sql(f"SELECT {columns} FROM {source}")

    def delete_rows(self) -> None:
        self.sql(f"DELETE FROM root.{self.name}.d.*" if self.form == "tree" else f"DELETE FROM {self.table}")
