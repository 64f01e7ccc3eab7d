"""Creates the source's databases, templates and series on the target. What the target already has is kept."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import Any, NamedTuple

from iotdb_cluster.cli.client.connection import RequestRefused
from iotdb_cluster.cli.migrate.inventory import AT_OR_BELOW, list_databases, list_target
from iotdb_cluster.cli.migrate.servers import MigrationSession, first_cell
from iotdb_cluster.cli.migrate.state import MigrationStateFile
from iotdb_cluster.cli.migrate.target import MigrationTarget, TargetCall
from iotdb_cluster.cli.tsfile.paths import internal_node, internal_path, name_of, split_nodes
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.common.value_types import ClientType, Compressor, Encoding
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.rpc.codec.idl import client
from iotdb_cluster.sql.names import display_path

SERIES_PER_CALL = 2_000
_NOT_CREATED = (
    "SELECT device, name, type, encoding, compressor, alias, tags, attributes, device IN aligned FROM series s "
    "WHERE NOT EXISTS (SELECT 1 FROM existing e WHERE (e.device, e.name) = (s.device, s.name))"
)


class _Series(NamedTuple):
    device: str
    name: str
    type: str
    encoding: str
    compressor: str
    alias: str | None
    tags: str
    attributes: str
    is_aligned: bool

    @property
    def path(self) -> str:
        return display_path(f"{self.device}.{self.name}")


def _codecs(type_name: str, encoding: str, compressor: str) -> tuple[Encoding, Compressor]:
    """Return the encoding and compressor for a series on the target, replacing lossy or unknown ones with defaults.

    RLE and TS_2DIFF round floats to a number of decimals that the source does not report.
    """
    kind = ClientType[type_name].stored_type
    default = CURRENT_DIALECT.default_encodings[kind]
    is_lossy = type_name in ("FLOAT", "DOUBLE") and encoding in ("RLE", "TS_2DIFF")
    return (
        default if is_lossy or encoding in ("FREQ", "REGULAR") else Encoding.__members__.get(encoding, default),
        Compressor.__members__.get(compressor, CURRENT_DIALECT.default_compressor),
    )


def _create_call(series: Sequence[_Series]) -> TargetCall:
    """Build the call that creates the series, which must all be unaligned or belong to one aligned device."""
    encodings, compressors = zip(*(_codecs(*entry[2:5]) for entry in series), strict=True)
    codes = [int(ClientType[entry.type]) for entry in series], list(map(int, encodings)), list(map(int, compressors))
    tags, attributes = [json.loads(entry.tags) for entry in series], [json.loads(entry.attributes) for entry in series]
    aliases = [backquoted(name_of(entry.alias)) if entry.alias else "" for entry in series]
    if not series[0].is_aligned:
        paths = [entry.path for entry in series]
        return "createMultiTimeseries", lambda session: client().TSCreateMultiTimeseriesReq(
            session, paths, *codes, None, tags, attributes, aliases
        )
    device, names = display_path(series[0].device), [backquoted(name_of(entry.name)) for entry in series]
    return "createAlignedTimeseries", lambda session: client().TSCreateAlignedTimeseriesReq(
        session, device, names, *codes, aliases, tags, attributes
    )


def _create_calls(rows: Iterable[Any]) -> Iterator[TargetCall]:
    for _, group in groupby(map(_Series._make, rows), lambda series: series.is_aligned and series.device):
        while series := list(islice(group, SERIES_PER_CALL)):
            yield _create_call(series)


class SchemaCopier:
    """Creates the source's databases, templates and series on the target, which `reader` queries."""

    def __init__(
        self, source: MigrationSession, reader: MigrationSession, target: MigrationTarget, state: MigrationStateFile
    ) -> None:
        self._source, self._reader, self._target, self._state = source, reader, target, state

    def run(self, databases: Sequence[str]) -> None:
        """Copy the schema to the target. Exclude from the migration any series that it lacks or types differently."""
        state, db = self._state, self._state.db
        self._create_databases(databases)
        list_target(self._reader, databases, state)
        if self._source.dialect.named_templates and self._copy_templates(databases):
            list_target(self._reader, databases, state)
        if not self._target.call_all(_create_calls(db.execute(f"{_NOT_CREATED} ORDER BY 9, 1, 2"))):
            list_target(self._reader, databases, state)  # a failed call may have created some of its series
            for series in map(_Series._make, db.execute(_NOT_CREATED)):
                if reason := self._target.call(_create_call([series])):
                    state.error(f"series {series.path}: {reason}")
                    db.execute("DELETE FROM series WHERE device = ? AND name = ?", series[:2])
        self._compare_existing()

    def _create_databases(self, databases: Sequence[str]) -> None:
        existing = set(map(internal_path, list_databases(self._reader)))
        for database in databases:
            if internal_path(database) not in existing:
                reason = self._target.execute(f"CREATE DATABASE {self._reader.quote_path(database)}")
                if reason:
                    self._state.error(f"database {database}: {reason}")

    def _compare_existing(self) -> None:
        db, joined = self._state.db, "FROM series s JOIN existing e USING (device, name)"
        for device, name, source_type, target_type in db.execute(
            f"SELECT device, name, s.type, e.type {joined} WHERE s.type != e.type"
        ):
            self._state.error(
                f"series {display_path(f'{device}.{name}')}: it is {source_type}, but {target_type} on the target"
            )
        db.execute(f"DELETE FROM series WHERE (device, name) IN (SELECT device, name {joined} WHERE s.type != e.type)")
        changed = (
            "s.alias != coalesce(e.alias, '') OR s.tags NOT IN (e.tags, '{}') "
            "OR s.attributes NOT IN (e.attributes, '{}')"
        )
        for device, name, alias, *pairs in db.execute(
            f"SELECT device, name, s.alias, s.tags, s.attributes {joined} WHERE {changed}"
        ):
            clauses = [f"ALIAS={backquoted(name_of(alias))}"] if alias else []
            for keyword, items in zip(("TAGS", "ATTRIBUTES"), map(json.loads, pairs), strict=True):
                if items:
                    assignments = (f"{quote_string(key)}={quote_string(value)}" for key, value in items.items())
                    clauses.append(f"{keyword}({', '.join(assignments)})")
            path = f"{device}.{name}"
            reason = self._target.execute(
                f"ALTER TIMESERIES {self._reader.quote_path(path)} UPSERT {' '.join(clauses)}"
            )
            if reason:
                self._state.error(f"alias, tags and attributes of {display_path(path)}: {reason}")

    def _copy_templates(self, databases: Sequence[str]) -> bool:
        """Copy the templates, and return whether the source has any. A failed one's series become ordinary series."""
        try:
            names = self._source.names("SHOW SCHEMA TEMPLATES")
        except RequestRefused as error:
            self._state.error(f"templates: they cannot be listed: {error}")
            return False
        prefixes = tuple(f"{internal_path(database)}." for database in databases)
        for name in names:
            try:
                reason = self._copy_template(name, prefixes)
            except RequestRefused as error:
                reason = str(error)
            if reason:
                self._state.error(f"template {name}: {reason}; its series are copied as ordinary series")
        return bool(names)

    def _copy_template(self, name: str, prefixes: tuple[str, ...]) -> str | None:
        source, state, quoted = self._source, self._state, backquoted(name_of(name))
        template = f"SCHEMA TEMPLATE {source.quote_node(name)}"
        nodes = source.fetch_all(f"SHOW NODES IN {template}")
        if any(len(split_nodes(first_cell(node))) > 1 for node in nodes):
            return "templates with several levels are not supported"
        all_paths = list(map(internal_path, source.names(f"SHOW PATHS SET {template}")))
        paths = [path for path in all_paths if f"{path}.".startswith(prefixes)]
        if all_paths and not paths:
            return None
        state.clear("templated")
        users = ((internal_path(first_cell(row)),) for row in source.rows(f"SHOW PATHS USING {template}"))
        state.db.executemany("REPLACE INTO templated VALUES (?)", users)
        if not state.count("SELECT 1 FROM templated LIMIT 1"):
            state.note(f"alignment of template {name}: no device uses it, so it is created as not aligned")
        is_aligned = state.count("SELECT 1 FROM templated WHERE device IN aligned LIMIT 1") > 0
        if reason := self._define_template(name_of(name), nodes, is_aligned):
            return reason
        measurements = json.dumps([internal_node(first_cell(node)) for node in nodes])
        already_set = set(map(internal_path, self._reader.names(f"SHOW PATHS SET DEVICE TEMPLATE {quoted}")))
        foreign = f"SELECT 1 FROM series WHERE {AT_OR_BELOW} AND name NOT IN (SELECT value FROM json_each(?2)) LIMIT 1"
        for path in paths:
            if state.count(foreign, path, measurements):
                return f"devices below {display_path(path)} have further series, which the target does not allow"
            statement = f"SET DEVICE TEMPLATE {quoted} TO {self._reader.quote_path(path)}"
            if path not in already_set and (reason := self._target.execute(statement)):
                return reason
        self._activate()
        return None

    def _define_template(self, name: str, nodes: list[dict[str, Any]], is_aligned: bool) -> str | None:
        quoted, types = backquoted(name), {}
        exists = name in map(name_of, self._reader.names("SHOW DEVICE TEMPLATES"))
        if exists:
            rows = self._reader.fetch_all(f"SHOW NODES IN DEVICE TEMPLATE {quoted}")
            types = {name_of(first_cell(row)): row["datatype"] for row in rows}
        source_types = {name_of(first_cell(node)): node["datatype"] for node in nodes}
        if not types.items() <= source_types.items():
            return "the target has a different template of that name"
        definitions = []
        for node in nodes:
            if (measurement := name_of(first_cell(node))) not in types:
                encoding, compressor = _codecs(node["datatype"], node["encoding"], node["compression"])
                encoding_name = "DICTIONARY" if encoding is Encoding.DICTIONARY else encoding.name
                definitions.append(
                    f"{backquoted(measurement)} {node['datatype']} ENCODING={encoding_name} "
                    f"COMPRESSOR={compressor.name}"
                )
        column_list = f"({', '.join(definitions)})" if definitions else ""
        if not exists:
            return self._target.execute(f"CREATE DEVICE TEMPLATE {quoted} {'ALIGNED' * is_aligned} {column_list}")
        return self._target.execute(f"ALTER DEVICE TEMPLATE {quoted} ADD {column_list}") if column_list else None

    def _activate(self) -> None:
        """Activate templates for new devices on the target. A failure is reported later, as missing series."""
        rows = self._state.db.execute(
            "SELECT device FROM templated t WHERE EXISTS (SELECT 1 FROM series s WHERE s.device = t.device) "
            "AND NOT EXISTS (SELECT 1 FROM existing e WHERE e.device = t.device)"
        )
        while devices := [display_path(device) for (device,) in rows.fetchmany(SERIES_PER_CALL)]:
            if self._target.call(_activate_call(devices)):
                self._target.call_all(_activate_call([device]) for device in devices)


def _activate_call(devices: list[str]) -> TargetCall:
    return "createTimeseriesUsingSchemaTemplate", lambda session: client().TCreateTimeseriesUsingSchemaTemplateReq(
        session, devices
    )
