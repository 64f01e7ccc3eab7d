"""Matches a statement's paths by measurement set, and formats the names of many devices."""

from __future__ import annotations

import re
from bisect import bisect_left
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from heapq import nsmallest
from itertools import islice, repeat, takewhile
from operator import add, attrgetter, lt

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import TextColumn
from iotdb_cluster.common.limits import MATCHED_SERIES_CACHED_MAX
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.devices.sets import DEVICE_BYTES, DeviceSelection, MatchedMeasurementSet, selection_of
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.query.planner.plain_select import plain_select_of
from iotdb_cluster.query.planner.series import patterns_of, written_paths
from iotdb_cluster.query.requests import MatchSets, SeriesInfo, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import Glob, join_path, split_path
from iotdb_cluster.schema.java_columns import split_terminated
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import is_full_path
from iotdb_cluster.sql.names import display_path

CHUNK_DEVICES_MAX = 16_384  # devices of one request
_STORAGE_TYPES = frozenset(DataType.__members__)
_PLAIN_BYTES = bytes(code for code in range(128) if chr(code).isalnum()) + b"_.\n"
_FROM_SLASH = bytes(range(ord("/"), 256))
_QUOTED_NODE = re.compile(r"\.([0-9]+(?=[.\n])|[A-Za-z0-9_\u2e80-\u9fff]*+[^.\n]++)")

type SeriesByPattern = dict[str, Sequence[SeriesInfo]]


@dataclass(frozen=True, slots=True)
class DeviceMatch:
    """A statement's paths, matched by measurement set. Group i of a set's `matches` is `paths[i]` under all of FROM."""

    paths: list[str]
    selection: DeviceSelection

    def series_counts(self) -> list[int]:
        """Return the number of series that each path matches."""
        counts = [0] * len(self.paths)
        device_counts = np.bincount(self.selection.set_of).tolist()
        for measurement_set, devices in zip(self.selection.sets, device_counts, strict=False):
            for group, positions in measurement_set.matches:
                counts[group] += devices * len(positions)
        return counts


def globs_of(path: str, query: Query, context: QueryContext) -> list[str]:
    """Return the exact patterns of a path: one for each prefix of FROM, or two if prefixes match deeper paths."""
    patterns = patterns_of(path, query.from_)
    if context.dialect.exact_patterns:
        return patterns
    if query.by_device and not is_full_path(path):
        return [f"{prefix}{below}.{path}" for prefix in query.from_ for below in ("", ".**")]
    return [pattern + below for pattern in patterns for below in ("", ".**")]


def match_sets(query: Query, context: QueryContext, paths: list[str] | None = None) -> Steps[DeviceMatch]:
    """Match `paths`, by default all paths of the statement, and group the devices by measurement set."""
    dialect, paths = context.dialect, written_paths(query) if paths is None else paths
    groups = tuple(tuple(globs_of(path, query, context)) for path in paths)
    selection: DeviceSelection = (yield MatchSets(groups)) if groups else selection_of([])
    if not dialect.exact_patterns or not dialect.extended_types:
        origins = selection.origins if dialect.exact_patterns else selection.origins // 2
        sets = (
            selection.sets if dialect.extended_types else list(map(_with_storage_types, interruptible(selection.sets)))
        )
        selection = DeviceSelection(selection.devices, selection.set_of, origins, sets, selection.matched)
    Reservation("the names of its devices", DEVICE_BYTES * len(selection))  # until the query ends
    return DeviceMatch(paths, selection)


def list_series(query: Query, context: QueryContext, matched: DeviceMatch, limit: int | None) -> SeriesByPattern:
    """Return the first `limit` series of each pattern in path order, as `match_all` would."""
    selection = matched.selection
    plain = plain_select_of(query) if len(selection) <= MATCHED_SERIES_CACHED_MAX else None
    key = list_series, context.dialect
    inputs = [limit, matched.paths, selection.devices, selection.sets, selection.set_of.tobytes()]
    series: SeriesByPattern | None = None if plain is None else plain.get_compiled(key, inputs)
    if series is not None:
        return series
    series = {}
    is_sorted = not interleaves(selection)
    suffixes = ("",) if context.dialect.exact_patterns else ("", ".**")
    for group, path in enumerate(matched.paths):
        positions = [dict(measurement_set.matches).get(group, ()) for measurement_set in selection.sets]
        patterns = patterns_of(path, query.from_)
        for pattern in patterns:
            globs = [Glob.parse(pattern + suffix) for suffix in suffixes] if len(patterns) > 1 else []
            matches = _series_matching(selection, positions, globs)
            if is_sorted:
                series[pattern] = list(islice(matches, limit))
            else:
                by_path = attrgetter("path")
                series[pattern] = sorted(matches, key=by_path) if limit is None else nsmallest(limit, matches, by_path)
    if plain is not None and (count := sum(map(len, series.values()))) <= MATCHED_SERIES_CACHED_MAX:
        plain.put_compiled(key, inputs, series, count)
    return series


def _series_matching(
    selection: DeviceSelection, positions: Sequence[Sequence[int]], globs: Sequence[Glob]
) -> Iterator[SeriesInfo]:
    """Yield the series of the selection's devices that match any of `globs`, or all of them if `globs` is empty.

    For devices of measurement set i, only the measurements at `positions[i]` are considered.
    """
    low, high = 0, len(selection)
    if globs and (literal := list(takewhile(lambda node: "*" not in node, globs[0].nodes[:-1]))):
        low, high = (bisect_left(selection.devices, join_path(literal) + suffix) for suffix in ("", "/"))
    devices = zip(selection.devices[low:high], selection.set_of[low:high].tolist(), strict=True)
    for device, set_index in interruptible(devices):
        nodes = split_path(device) if globs else ()
        for position in positions[set_index]:
            series = selection.sets[set_index].series(device, position)
            if not globs or any(
                glob.matches((*nodes, glob.nodes[-1] if glob.nodes[-1] == series.alias else series.measurement))
                for glob in globs
            ):
                yield series


def _with_storage_types(measurement_set: MatchedMeasurementSet) -> MatchedMeasurementSet:
    if all(measurement.declared_type in _STORAGE_TYPES for measurement in measurement_set.measurements):
        return measurement_set
    measurements = tuple(structs.replace(each, declared_type=each.type.name) for each in measurement_set.measurements)
    return structs.replace(measurement_set, measurements=measurements)


def interleaves(selection: DeviceSelection) -> bool:
    """Return whether sorting series by path may mix up devices, as when the selection has d1 and also d1.x or d1-x."""
    devices = selection.devices
    # That needs a name with a character below "/", or devices of different depths.
    skeleton = "\n".join([*devices, ""]).encode().translate(None, _FROM_SLASH)
    if skeleton == skeleton[: skeleton.find(b"\n") + 1] * len(devices) and not skeleton.translate(None, b".\n"):
        return False
    return any(map(lt, devices[1:], map(add, devices, repeat("/"))))


def sort_by_from_prefix(selection: DeviceSelection) -> DeviceSelection:
    """Order the devices by the first prefix of FROM that matches them."""
    return selection.take(np.argsort(selection.origins, kind="stable")) if selection.origins.any() else selection


def format_devices(devices: Sequence[str], quoted: bool = True) -> TextColumn:
    """Return a non-empty list of device paths as a string column, with backquotes where needed if `quoted`."""
    text = "\n".join(devices) + "\n"
    if any(char in text for char in '"`*') or text.count("\n") != len(devices):
        return TextColumn.of([(display_path(device) if quoted else device).encode() for device in devices])
    data = text.encode()
    if not quoted:
        return split_terminated(data, b"\n")
    codes = np.frombuffer(data, np.uint8)
    if data.translate(None, _PLAIN_BYTES) or ((codes[:-1] == ord(".")) & (codes[1:] <= ord("9"))).any():
        data = _QUOTED_NODE.sub(lambda node: f".`{node[1]}`", text).encode()
    return split_terminated(data, b"\n")
