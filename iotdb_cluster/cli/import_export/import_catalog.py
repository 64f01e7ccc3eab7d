"""The names and types that exist on the server: series, those that a template will create, and columns of tables."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from functools import cached_property

import msgspec

from iotdb_cluster.cli.import_export.import_privileges import ImportPrivileges
from iotdb_cluster.cli.import_export.import_session import ImportSession
from iotdb_cluster.common.postgres.quoting import quote_name, quote_string
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.schema import split_device
from iotdb_cluster.sql.names import display_path
from iotdb_cluster.sql.request_names import parse_path
from iotdb_cluster.tables.catalog import HIDDEN_TIME, Category, TableColumn
from iotdb_cluster.tables.line_protocol import requests

DeviceSeriesTypes = Mapping[str, tuple[str, ClientType]]  # measurement or alias -> (measurement, type)


def send_request(session: ImportSession, request: requests.Request) -> requests.Response | None:
    """Send a request about the catalog. Return the response, or None if the server does not support it."""
    rows = session.query(requests.PREFIX + msgspec.json.encode(request).decode())
    return msgspec.json.decode(rows[0][0], type=requests.Response) if rows else None


class ImportCatalog:
    """A cache of the server's schema for an import. Calling it with a device returns that device's series.

    It is empty for a user who may not read the schema; `record_type` then adds types from error messages.
    """

    def __init__(self, session: ImportSession, table_session: ImportSession) -> None:
        self.session, self.table_session = session, table_session
        self.privileges = ImportPrivileges(session, table_session)
        self._lock = threading.Lock()
        self._devices: dict[str, DeviceSeriesTypes] = {}

    def __call__(self, device: str) -> DeviceSeriesTypes:
        with self._lock:
            if device not in self._devices:
                self._devices[device] = {**self._template_series(device), **self._existing_series(device)}
            return self._devices[device]

    def columns(self, database: str, table: str) -> dict[str, TableColumn]:
        """Return the columns by name; none if the table does not exist or the user has no privilege on it.

        They include the hidden time of an undated reference table.
        """
        rows = self.table_session.query(f"DESC {quote_name(database.lower())}.{quote_name(table.lower())}")
        columns = {
            name: TableColumn(name, ClientType[data_type], Category[category])
            for name, data_type, category in ([cell.decode() for cell in row] for row in rows)
        }
        is_undated = columns and all(column.category is not Category.TIME for column in columns.values())
        if is_undated and self.is_reference(database, table):
            columns[HIDDEN_TIME] = TableColumn(HIDDEN_TIME, ClientType.TIMESTAMP, Category.TIME)
        return columns

    def is_reference(self, database: str, table: str) -> bool:
        names = f"database = {quote_string(database.lower())} AND table_name = {quote_string(table.lower())}"
        rows = self.table_session.query(f"SELECT table_type FROM information_schema.tables WHERE {names}")
        return any(kind == b"REFERENCE TABLE" for (kind,) in rows)

    def written_names(self, database: str, table: str) -> requests.WrittenNames:
        """Return the stored name of a table, which need not exist, and the other names of its columns."""
        response = send_request(self.table_session, requests.FindNames(database, table))
        if response is None or response.names is None:
            return requests.WrittenNames(table.lower(), {}, {})
        return response.names

    def site_tags(self, database: str, table: str) -> Sequence[str]:
        """Return the names under which the centers of a table's links store the site. The table need not exist."""
        response = send_request(self.table_session, requests.FindSiteTags(database, table))
        return () if response is None else response.site_tags

    def may_have_rows(self, database: str, table: str) -> bool:
        """Return whether a table exists and has rows, or the user may not find out."""
        if not self.columns(database, table):
            return False
        if not self.privileges.sees_written_rows(database, table):
            return True
        statement = f"SELECT 1 FROM {quote_name(database)}.{quote_name(table)} LIMIT 1"
        has_rows = self.table_session.read(statement, lambda pages: any(len(page.columns[0].cells) for page in pages))
        return has_rows is not False

    def record_type(self, device: str, measurement: str, data_type: ClientType) -> None:
        """Record a type that the server named when it rejected a value."""
        series = self(device)
        with self._lock:
            self._devices[device] = {**series, measurement: (measurement, data_type)}

    def _existing_series(self, device: str) -> DeviceSeriesTypes:
        series = {}
        for path, alias, _, data_type, *_ in self.session.query(f"SHOW TIMESERIES {display_path(device)}.*"):
            name = split_device(parse_path(path.decode()))[1]
            series[name] = name, ClientType[data_type.decode()]
            if alias:
                series.setdefault(parse_path(alias.decode()), series[name])
        return series

    def _template_series(self, device: str) -> DeviceSeriesTypes:
        return next((series for path, series in self._templates.items() if f"{device}.".startswith(f"{path}.")), {})

    @cached_property
    def _templates(self) -> dict[str, DeviceSeriesTypes]:
        """The series of each template, by the paths that it is set on."""
        templates: dict[str, DeviceSeriesTypes] = {}
        for (name,) in self.session.query("SHOW DEVICE TEMPLATES") if self.privileges.sees_templates else ():
            template = backquoted(name.decode())
            series = {}
            for node, data_type, *_ in self.session.query(f"SHOW NODES IN DEVICE TEMPLATE {template}"):
                measurement = parse_path(node.decode())
                series[measurement] = measurement, ClientType[data_type.decode()]
            for (path,) in self.session.query(f"SHOW PATHS SET DEVICE TEMPLATE {template}"):
                templates[parse_path(path.decode())] = series
        return templates
