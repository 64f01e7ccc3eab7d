# ruff: noqa: ARG002, N802  (the reader has an interface to keep; handlers are named for their requests)
"""An in-memory database that executes the query engine's requests naively, and a runner for transcripts."""

from __future__ import annotations

import dataclasses
import json
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np
from msgspec.structs import replace

from iotdb_cluster.common.columns import Column, RowBatch
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.query import QueryContext, QueryPlan, codec, drive, prepare
from iotdb_cluster.query import requests as query_requests
from iotdb_cluster.query.devices.series_reads import scan_parts
from iotdb_cluster.query.devices.sets import selection_of_series, series_of
from iotdb_cluster.query.requests import SeriesInfo
from iotdb_cluster.query.shard_reads import cursors
from iotdb_cluster.schema import Glob, PathPattern, split_device, split_path
from iotdb_cluster.sql import ParseContext, parse
from iotdb_cluster.sql.ast import statements as st
from iotdb_cluster.storage import ScanCounters
from tests.query import naive_points

DEFAULT_ENCODING = {
    DataType.BOOLEAN: Encoding.RLE,
    DataType.INT32: Encoding.RLE,
    DataType.INT64: Encoding.RLE,
    DataType.FLOAT: Encoding.GORILLA,
    DataType.DOUBLE: Encoding.GORILLA,
    DataType.TEXT: Encoding.PLAIN,
}


def sort_key(value: Any) -> Any:
    return (1, 0.0) if isinstance(value, float) and math.isnan(value) else (0, value)


@dataclass
class NaiveReader:
    """A `ReadInterface` over {path: {time: value}}, limited to the times [low, high]."""

    points: dict[str, dict[int, Any]]
    low: int
    high: int

    def cells(self, device: str, measurement: str, low: int, high: int) -> list[tuple[int, Any]]:
        times = self.points.get(f"{device}.{measurement}", {})
        low, high = max(low, self.low), min(high, self.high)
        return sorted((time, value) for time, value in times.items() if low <= time <= high)

    def read(
        self, device: str, measurement: str, kind: DataType, low: int, high: int, ascending: bool = True,
        batch_rows: int = 3,
    ) -> Iterator[Any]:  # fmt: skip
        for rows in self.read_device(device, [(measurement, kind)], low, high, ascending, batch_rows):
            yield rows.times, rows.columns[0].values

    def read_device(
        self, device: str, wanted: Sequence[tuple[str, DataType]], low: int, high: int, ascending: bool = True,
        batch_rows: int = 3, **_: object,
    ) -> Iterator[RowBatch]:  # fmt: skip
        columns = [dict(self.cells(device, name, low, high)) for name, _ in wanted]
        times = sorted({time for column in columns for time in column}, reverse=not ascending)
        for index in range(0, len(times), batch_rows):
            part = times[index : index + batch_rows]
            yield RowBatch(
                np.array(part, np.int64),
                [
                    Column.of(kind, [column.get(time) for time in part])
                    for column, (_, kind) in zip(columns, wanted, strict=True)
                ],
            )


@dataclass
class NaiveDatabase:
    """A database in dicts that runs statements through the real query engine. `interval` is the partition length."""

    interval: int = 1000
    batch_rows: int = 3
    now_ms: int = 1_700_000_000_000
    groups: dict[str, int | None] = field(default_factory=dict)
    series: dict[str, SeriesInfo] = field(default_factory=dict)
    points: dict[str, dict[int, Any]] = field(default_factory=dict)
    streams: dict[int, Iterator[RowBatch]] = field(default_factory=dict)
    requests: list[Any] = field(default_factory=list)
    opened: int = 0
    wire: bool = False  # pass requests and responses through the codec

    # --- requests
    def match(self, pattern: str) -> list[SeriesInfo]:
        wanted = PathPattern.parse(pattern)
        nodes = wanted.nodes
        out = []
        for path, info in self.series.items():
            alias = (*split_path(info.device), info.alias) if info.alias else ()
            same = len(alias) == len(nodes) and nodes[-1] == info.alias and wanted.matches(alias)
            if wanted.matches(split_path(path)) or same:
                out.append(info)
        return sorted(out, key=lambda info: info.path)

    def select(self, pattern: str) -> list[SeriesInfo]:
        glob = Glob.parse(pattern)
        return [
            series
            for path, series in sorted(self.series.items())
            if glob.matches(split_path(path))
            or (series.alias == glob.nodes[-1] and glob.matches((*split_path(series.device), series.alias)))
        ]

    def shards(self, series: Sequence[SeriesInfo]) -> list[cursors.ReadableShard]:
        numbers = {time // self.interval for item in series for time in self.points.get(item.path, {})}
        bounds = [(number * self.interval, (number + 1) * self.interval - 1) for number in sorted(numbers)]
        return [cursors.ReadableShard(NaiveReader(self.points, low, high), low, high) for low, high in bounds]

    def respond(self, request: Any) -> Any:
        self.requests.append(request)
        if not self.wire or not isinstance(request, query_requests.PointRequest | query_requests.Pull):
            return getattr(self, "on_" + type(request).__name__)(request)
        sent = (
            request if isinstance(request, query_requests.Pull) else codec.decode_request(codec.encode_request(request))
        )
        response = getattr(self, "on_" + type(sent).__name__)(sent)
        if isinstance(request, query_requests.OpenScan):  # the response lists local cursors
            return response
        return codec.decode_response(request, codec.encode_response(request, response))

    def on_MatchSeries(self, request: query_requests.MatchSeries) -> Any:
        match = self.select if request.exact else self.match
        return [match(pattern)[: request.limit] for pattern in request.patterns]

    def on_MatchSets(self, request: query_requests.MatchSets) -> Any:
        selected = {pattern: self.select(pattern) for pattern in request.patterns}
        matches = [
            (origin, number, series)
            for number, group in enumerate(request.groups)
            for origin, pattern in enumerate(group)
            for series in selected[pattern]
        ]
        selection = selection_of_series((number, series) for _, number, series in matches)
        first = {series.device: origin for origin, _, series in sorted(matches, key=lambda match: -match[0])}
        origins = np.array([first[device] for device in selection.devices], np.int64)
        return dataclasses.replace(selection, origins=origins, matched=frozenset(filter(selected.get, selected)))

    def on_MatchDevices(self, request: query_requests.MatchDevices) -> Any:
        wanted = PathPattern.parse(request.pattern)
        matches = {info.device: info.database for info in self.series.values()}
        devices = [path for path in sorted(matches) if wanted.matches(split_path(path))]
        return [query_requests.DeviceInfo(path, matches[path]) for path in devices][: request.limit]

    def on_CountDevices(self, request: query_requests.CountDevices) -> Any:
        wanted = PathPattern.parse(request.pattern, prefix_stars=False)
        return sum(wanted.matches(split_path(device)) for device in {info.device for info in self.series.values()})

    def on_ListDatabases(self, request: query_requests.ListDatabases) -> Any:
        wanted = PathPattern.parse(request.pattern)
        matches = [path for path in sorted(self.groups) if wanted.matches(split_path(path))]
        return [query_requests.DatabaseInfo(path, self.groups[path], list(self.groups).index(path)) for path in matches]

    def nodes(self) -> set[tuple[str, ...]]:
        paths = [split_path(path) for path in [*self.series, *self.groups, "root"]]
        return {nodes[:count] for nodes in paths for count in range(1, len(nodes) + 1)}

    def on_MatchChildren(self, request: query_requests.MatchChildren) -> Any:
        wanted = PathPattern.parse(request.pattern)
        length = len(wanted.nodes)
        return sorted((".".join(node), "") for node in self.nodes() if len(node) == length + 1 and wanted.matches(node))

    def on_CountSeries(self, request: query_requests.CountSeries) -> Any:
        if request.level is not None:
            return self.count_by_level(request.pattern, request.level)
        wanted = PathPattern.parse(request.pattern, prefix_stars=False)
        nodes = wanted.nodes[: wanted.nodes.index("*")] if "*" in wanted.nodes else wanted.nodes
        if nodes not in self.nodes():
            return None
        return {"": sum(wanted.matches(split_path(path)) for path in self.series)}

    def count_by_level(self, pattern: str, level: int) -> dict[str, int]:
        counts: dict[str, int] = {}
        for info in self.match(pattern):
            prefix = ".".join(split_path(info.path)[: level + 1])
            counts[prefix] = counts.get(prefix, 0) + 1
        return dict(sorted(counts.items()))

    def on_CountNodes(self, request: query_requests.CountNodes) -> Any:
        wanted = PathPattern.parse(request.pattern)
        return sum(len(node) == request.level + 1 and wanted.matches(node) for node in self.nodes())

    def on_IsTag(self, request: query_requests.IsTag) -> Any:
        return any(request.key == key for info in self.series.values() for key, _ in info.tags)

    def on_FlushTasks(self, request: query_requests.FlushTasks) -> Any:
        return query_requests.FlushTasksInfo(0, 0, 0)

    def on_MergeTasks(self, request: query_requests.MergeTasks) -> Any:
        return []

    def on_ListQueries(self, request: query_requests.ListQueries) -> Any:
        return []

    def on_ReadPages(self, request: query_requests.ReadPages) -> Any:
        return naive_points.scan(self.points, request)

    def on_OpenScan(self, request: query_requests.OpenScan) -> Any:
        columns = [
            series_of(device, measurement, "", part.database_id, part.visible_from)
            for part in request.parts
            for device in part.devices
            for measurement in part.measurements
        ]
        groups: dict[int, list[int]] = {}
        for index, item in enumerate(columns):
            groups.setdefault(item.database_id, []).append(index)
        out = []
        for where in groups.values():
            self.opened += 1
            series = [columns[index] for index in where]
            own = replace(request, parts=scan_parts(series), batch_rows=min(request.batch_rows, self.batch_rows))
            self.streams[self.opened] = cursors.open_cursor(self.shards(series), own, ScanCounters())
            out.append(query_requests.ScanStream(self.opened, tuple(where)))
        return out

    def on_Pull(self, request: query_requests.Pull) -> Any:
        out = []
        for stream in request.streams:
            rows = next(self.streams[stream], None)
            assert rows is None or 0 < len(rows) <= self.batch_rows
            if rows is None:
                del self.streams[stream]
            out.append(rows)
        return out

    def on_CloseScan(self, request: query_requests.CloseScan) -> Any:
        for stream in request.streams:
            self.streams.pop(stream, None)

    def on_Aggregate(self, request: query_requests.Aggregate) -> Any:
        return naive_points.aggregate(self.points, request)

    def on_Latest(self, request: query_requests.Latest) -> Any:
        return naive_points.latest(self.points, request)

    def on_ReadCounters(self, request: query_requests.ReadCounters) -> Any:
        return {}

    # --- statements
    def create(self, path: str, kind: DataType, encoding: Encoding | None = None, **more: Any) -> SeriesInfo:
        nodes = split_path(path)
        group = next((g for g in self.groups if nodes[: len(split_path(g))] == split_path(g)), None)
        if group is None:
            group = ".".join(nodes[:2])
            self.groups[group] = None
        encoding = DEFAULT_ENCODING[kind] if encoding is None else encoding
        decimals = None
        if kind in (DataType.FLOAT, DataType.DOUBLE) and encoding in (Encoding.RLE, Encoding.TS_2DIFF):
            decimals = int(more.pop("decimals", 2))
        more.pop("decimals", None)
        _, name = split_device(path)
        number = list(self.groups).index(group) + 1
        info = SeriesInfo(path, name, kind, group, number, encoding, decimals=decimals, **more)
        self.series[path] = info
        return info

    def put(self, path: str, time: int, value: Any) -> None:
        if self.series[path].type is DataType.FLOAT:
            value = float(np.float32(value))
        self.points.setdefault(path, {})[time] = value

    def parse(self, text: str) -> st.Statement:
        return parse(text, ParseContext(now_ms=self.now_ms))

    def prepare(self, text: str, **context: Any) -> QueryPlan:
        return drive(prepare(self.parse(text), QueryContext(**context)), self.respond)

    def fetch(self, plan: QueryPlan, rows: int) -> RowBatch:
        return drive(plan.fetch(rows), self.respond)

    def query(self, text: str, fetch: int = 1000, **context: Any) -> tuple[QueryPlan, RowBatch]:
        """Run a query in fetches of `fetch` rows, and return its plan and all rows."""
        plan = self.prepare(text, **context)
        parts = [self.fetch(plan, fetch)]
        while len(parts[-1]):
            assert len(parts[-1]) <= fetch
            parts.append(self.fetch(plan, fetch))
        drive(plan.close(), self.respond)
        assert not self.streams
        columns = [
            Column.of(kind, [cell for part in parts for cell in part.columns[index].tolist()])
            for index, kind in enumerate(plan.header.physical_types)
        ]
        return plan, RowBatch(np.concatenate([part.times for part in parts]), columns)

    def execute(self, text: str) -> None:
        """Execute a write or schema statement. Only the forms that the transcripts use are supported."""
        statement = self.parse(text)
        if isinstance(statement, st.CreateTimeseries):
            properties = {key.lower(): value for key, value in statement.properties}
            more = {"decimals": properties.get("max_point_number", 2)}
            self.create(
                statement.path, statement.data_type, statement.encoding,
                compressor=Compressor.SNAPPY if statement.compressor is None else statement.compressor,
                alias=statement.alias,
                tags=statement.tags, attributes=statement.attributes, **more,
            )  # fmt: skip
        elif isinstance(statement, st.SetStorageGroup):
            self.groups.setdefault(statement.path, None)
        elif isinstance(statement, st.Insert):
            self.insert(statement)
        elif isinstance(statement, st.Delete):
            for item in [item for path in statement.paths for item in self.match(path)]:
                kept = self.points.get(item.path, {}).items()
                self.points[item.path] = {t: v for t, v in kept if not statement.start <= t <= statement.end}
        elif isinstance(statement, st.DeleteTimeseries | st.DeleteStorageGroups):
            for path in statement.paths:
                for item in self.match(path):
                    self.series.pop(item.path, None)
                    self.points.pop(item.path, None)
                if isinstance(statement, st.DeleteStorageGroups):
                    self.groups.pop(path, None)
        elif isinstance(statement, st.SetTtl | st.UnsetTtl):
            if statement.path in self.groups:
                self.groups[statement.path] = getattr(statement, "ttl", None)
        elif isinstance(statement, st.AlterTimeseries):
            self.alter(statement)

    def insert(self, statement: st.Insert) -> None:
        for name, (text,) in zip(statement.measurements, statement.columns, strict=True):
            matches = self.match(f"{statement.device}.{name}")
            kind = matches[0].type if matches else DataType.FLOAT
            info = matches[0] if matches else self.create(f"{statement.device}.{name}", kind)
            value: Any
            if kind is DataType.TEXT:
                value = (text[1:-1] if text[:1] in ("'", '"') else text).encode()
            elif kind is DataType.BOOLEAN:
                value = text.lower() in ("true", "1")
            else:
                value = float(text) if kind in (DataType.FLOAT, DataType.DOUBLE) else int(text)
            self.put(info.path, statement.times[0], value)

    def alter(self, statement: st.AlterTimeseries) -> None:
        info, change = self.series[statement.path], statement.change
        tags, attributes = dict(info.tags), dict(info.attributes)
        if isinstance(change, st.AlterRename):
            tags = {change.after if key == change.before else key: value for key, value in tags.items()}
        elif isinstance(change, st.AlterSet):
            for key, value in change.pairs:
                (tags if key in tags else attributes)[key] = value
        elif isinstance(change, st.AlterDrop):
            for key in change.keys:
                tags.pop(key, None)
                attributes.pop(key, None)
        elif isinstance(change, st.AlterAddTags):
            tags.update(change.pairs)
        elif isinstance(change, st.AlterAddAttributes):
            attributes.update(change.pairs)
        else:
            tags.update(change.tags)
            attributes.update(change.attributes)
            info = replace(info, alias=change.alias or info.alias)
        self.series[info.path] = replace(info, tags=tuple(tags.items()), attributes=tuple(attributes.items()))


# --- transcripts ------------------------------------------------------------------------------------------------------
def format_cell(value: Any, kind: DataType) -> str:
    if value is None:
        return "null"
    if kind is DataType.TEXT:
        return json.dumps(value.decode(), ensure_ascii=False)
    if kind is DataType.BOOLEAN:
        return str(value).lower()
    if kind is DataType.FLOAT:
        return repr(float(str(np.float32(value))))
    return repr(value)


def format_result(plan: QueryPlan, rows: RowBatch) -> list[str]:
    """Format a result as the lines of a transcript."""
    header = plan.header
    cells = [[format_cell(value, column.type) for value in column.tolist()] for column in rows.columns]
    names = [f"{name}:{kind.name}" for name, kind in zip(header.columns, header.types, strict=True)]
    where = header.physical
    if header.name_index is not None:
        assert where == tuple(header.name_index[name] for name in header.columns)
    if not header.non_align:
        lines = [" | ".join(([] if header.ignore_time else ["Time:INT64"]) + names) or "(no columns)"]
        for index, time in enumerate(rows.times.tolist()):
            lines.append(" | ".join(([] if header.ignore_time else [str(time)]) + [cells[w][index] for w in where]))
        return lines
    lines = [" | ".join(cell for name in names for cell in ("Time:INT64", name))]
    pairs = [
        [(str(t), cell) for t, cell in zip(rows.times.tolist(), cells[w], strict=True) if cell != "null"] for w in where
    ]
    for index in range(max(map(len, pairs), default=0)):
        row = [pair[index] if index < len(pair) else ("null", "null") for pair in pairs]
        lines.append(" | ".join(cell for pair in row for cell in pair))
    return lines


def same_cell(kind: str, expected: str, actual: str) -> bool:
    if expected == actual:
        return True
    if kind in ("FLOAT", "DOUBLE"):
        try:
            a, b = float(expected), float(actual)
        except ValueError:
            return False
        close = math.isclose(a, b, rel_tol=1e-6 if kind == "FLOAT" else 1e-12, abs_tol=1e-300)
        return close or (math.isnan(a) and math.isnan(b))
    return False


def matches_transcript(expected: list[str], actual: list[str], modes: set[str], sql: str) -> bool:
    """Return whether a result matches a transcript's lines, under the comparison directives in `modes`."""
    if expected == actual or "superset" in modes:
        return True
    if expected == ["error 500"]:
        return actual[0].startswith("error")
    if len(expected) != len(actual) or expected[0].startswith("error"):
        return False
    if "rows" in modes:
        return expected[0].count(" | ") == actual[0].count(" | ")
    if expected[0] != actual[0]:
        if "*" not in sql:
            return False
        names: list[str | None] = list(actual[0].split(" | "))
        order = []
        for name in expected[0].split(" | "):
            if name not in names:
                return False
            order.append(names.index(name))
            names[order[-1]] = None
        if any(name is not None for name in names):
            return False
        actual = [" | ".join(line.split(" | ")[index] for index in order) for line in actual]
    kinds = [cell.rsplit(":", 1)[-1] for cell in expected[0].split(" | ")]
    a, b = expected[1:], actual[1:]
    if "unordered" in modes:
        a, b = sorted(a), sorted(b)
    for x, y in zip(a, b, strict=True):
        left, right = x.split(" | "), y.split(" | ")
        if len(left) != len(right) or not all(map(same_cell, kinds, left, right)):
            return False
    return True


def read_transcript(path: Path) -> Iterator[tuple[str, set[str], list[str]]]:
    """Yield (statement, directives, expected lines) for each statement of a transcript."""
    statement, modes, response = None, set[str](), list[str]()
    for line in [*path.read_text(encoding="utf-8").split("\n"), "@end"]:
        if line.startswith(("> ", "@")):
            if statement is not None:
                yield statement, modes, response
                statement, modes = None, set()
            if line.startswith("@"):
                modes.add(line[1:].split()[0])
            else:
                statement, response = line[2:], []
        elif line.strip() and not line.startswith("#") and statement is not None:
            response.append(line)


def run_transcript(path: Path, **settings: Any) -> tuple[int, list[str]]:
    """Run a transcript. Return the number of queries checked and a description of each mismatch."""
    database = NaiveDatabase(**settings)
    checked, mismatches = 0, []
    for text, modes, expected in read_transcript(path):
        query = text.split()[0].upper() in ("SELECT", "SHOW", "COUNT")
        try:
            if query:
                plan, rows = database.query(text)
                actual = format_result(plan, rows)
            else:
                if expected == ["ok"]:
                    database.execute(text)
                continue
        except CallerError as error:
            actual = [f"error {int(error.code)}"]
            if not query:
                continue
        checked += 1
        if not matches_transcript(expected, actual, modes, text):
            mismatches.append(f"{text}\n  want {expected[:8]}\n  got  {actual[:8]}")
    return checked, mismatches
