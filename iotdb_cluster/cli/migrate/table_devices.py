"""Compares the devices of a table on both servers. Copying rows can neither clear an attribute nor remove a device."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from itertools import groupby, islice

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.migrate.batches import MigrationEndpoints
from iotdb_cluster.cli.migrate.servers import MigrationSession
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.migrate.sync import EARLIEST, LATEST, SyncOptions
from iotdb_cluster.cli.migrate.table_schema import MigratedTable
from iotdb_cluster.common.postgres.quoting import quote_name, quote_string
from iotdb_cluster.common.wording import count_of

TAG_TESTS_PER_STATEMENT = 100
_CHANGED = (
    "SELECT s.attributes, t.attributes, tags FROM source_devices s JOIN target_devices t USING (tags) "
    "WHERE s.attributes != t.attributes ORDER BY 1, 2"
)
_SOURCE_ONLY = "SELECT tags FROM source_devices WHERE tags NOT IN (SELECT tags FROM target_devices)"
_TARGET_ONLY = "SELECT tags FROM target_devices WHERE tags NOT IN (SELECT tags FROM source_devices)"


class DeviceSync:
    """Updates the devices that the target already has. New devices arrive with their rows."""

    def __init__(
        self, endpoints: MigrationEndpoints, table: MigratedTable, options: SyncOptions, state: MigrationStateFile
    ) -> None:
        self._endpoints, self._table, self._options, self._state = endpoints, table, options, state
        # A tag that only the target has is null for all devices of the source.
        self._tags = [name for name, _, category in (*table.columns, *table.target_only) if category == "TAG"]
        self._attributes = [name for name, _, category in table.columns if category == "ATTRIBUTE"]

    def run(self) -> None:
        if not self._tags and not self._attributes:
            return
        try:
            if not self._list(self._endpoints.reader, "target_devices"):
                return
            self._list(self._endpoints.source, "source_devices")
        except RequestRefused as error:
            self._state.error(f"devices of {self._table.title}: they cannot be listed: {error}")
            return
        self._update_attributes()
        self._remove_devices()

    def report_left_out(self) -> None:
        """Report the devices whose attributes the target lacks after the copy, because they had no rows to copy."""
        if not self._attributes:
            return
        try:
            self._list(self._endpoints.reader, "target_devices")
            self._list(self._endpoints.source, "source_devices")
        except RequestRefused as error:
            self._state.error(f"devices of {self._table.title}: they cannot be listed: {error}")
            return
        if count := self._state.count(_SOURCE_ONLY):
            self._state.note(f"attributes of {count_of(count, 'devices')} of {self._table.title} without copied rows")

    def _list(self, server: MigrationSession, destination: str) -> int:
        """Fill a table of the state file with the server's devices, and return their number."""

        def devices() -> Iterator[list[str]]:
            for row in server.rows(f"SHOW DEVICES FROM {self._table.sql}", exact_names=True):
                yield [json.dumps(list(map(row.get, names))) for names in (self._tags, self._attributes)]

        self._state.clear(destination)
        return self._state.db.executemany(f"REPLACE INTO {destination} VALUES (?, ?)", devices()).rowcount

    def _update_attributes(self) -> None:
        for (source, target), rows in groupby(self._state.db.execute(_CHANGED), lambda row: row[:2]):
            assignments = []
            for name, new, old in zip(self._attributes, json.loads(source), json.loads(target), strict=True):
                if new == old:
                    continue
                if new is None and not self._options.delete:
                    self._state.error(
                        f"attribute {self._table.title}.{name}: some devices have a value only on the target; "
                        "--delete clears it"
                    )
                else:
                    assignments.append(f"{quote_name(name)} = {'null' if new is None else quote_string(new)}")
            if assignments:
                self._execute(f"UPDATE {self._table.sql} SET {', '.join(assignments)}", (row[2] for row in rows))

    def _remove_devices(self) -> None:
        """Remove the devices that only the target has, unless they may have data that this run does not cover."""
        table, devices = self._table, (tags for (tags,) in self._state.db.execute(_TARGET_ONLY))
        covers_all = self._options.span == (EARLIEST, LATEST) and table.has_same_ttl and not table.target_only
        if self._options.delete and covers_all:
            self._execute(f"DELETE DEVICES FROM {table.sql}", devices)
        else:
            self._state.target_only(f"devices of {table.title}", map(self._condition, devices), "DELETE DEVICES")

    def _condition(self, tags: str) -> str:
        tests = (
            f"{quote_name(name)} IS NULL" if value is None else f"{quote_name(name)} = {quote_string(value)}"
            for name, value in zip(self._tags, json.loads(tags), strict=True)
        )
        return f"({' AND '.join(tests) or 'true'})"

    def _execute(self, statement: str, devices: Iterable[str]) -> None:
        conditions = map(self._condition, devices)
        while group := list(islice(conditions, 1 + TAG_TESTS_PER_STATEMENT // (1 + len(self._tags)))):
            try:  # DELETE DEVICES returns a result set, so it needs the session for queries
                self._endpoints.reader.fetch_all(f"{statement} WHERE {' OR '.join(group)}")
            except RequestRefused as error:
                self._state.error(f"devices of {self._table.title}: {error}")
                return
