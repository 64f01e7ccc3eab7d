"""Matches a statement's paths by measurement set, and formats the names of many devices."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import repeat
from operator import add, itemgetter, lt

import numpy as np
from msgspec import structs

from iotdb_cluster.common.columns import TextColumn
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.device_sets import DEVICE_BYTES, Fleet, MeasurementSet, fleet_of_series
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.query.planner.plain import plain_of
from iotdb_cluster.query.planner.series import patterns_of, written_paths
from iotdb_cluster.query.requests import MatchSeries, MatchSets, Steps
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.schema import split_path
from iotdb_cluster.schema.java_columns import split_terminated
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import is_full_path
from iotdb_cluster.sql.names import shown_path

PREFIXES_MIN = 4  # a statement that names fewer devices one by one is faster series by series
CHUNK_DEVICES_MAX = 16_384  # devices of one request
_PLAIN_BYTES = bytes(code for code in range(128) if chr(code).isalnum()) + b"_.\n"
_FROM_SLASH = bytes(range(ord("/"), 256))
_QUOTED_NODE = re.compile(r"\.([0-9]+(?=[.\n])|[A-Za-z0-9_\u2e80-\u9fff]*+[^.\n]++)")


@dataclass(frozen=True, slots=True)
class Matched:
    """The devices of a statement. Group i of their sets' `matches` is `paths[i]` under all prefixes of FROM."""

    paths: list[str]
    fleet: Fleet


def reads_sets(query: Query, context: QueryContext) -> bool:
    """Return whether the statement can be planned by measurement set."""
    if context.dialect.exact_patterns or query.by_device:
        return context.device_requests
    # With prefixes of different depths, a device's position in FROM depends on the item.
    return context.device_requests and len({len(split_path(prefix)) for prefix in query.from_}) == 1


def spans_devices(query: Query, context: QueryContext) -> bool:
    """Return whether the paths suggest many devices, and the cluster can read them together."""
    if len(query.from_) < PREFIXES_MIN and not any("*" in prefix for prefix in query.from_):
        plain = plain_of(query)
        paths = written_paths(query) if plain is None else plain.patterns
        if not any("**" in path or "*" in path.rpartition(".")[0] for path in paths):
            return False
    return reads_sets(query, context)


def globs_of(path: str, query: Query, context: QueryContext) -> list[str]:
    """Return the exact patterns of a path: one for each prefix of FROM, or two if prefixes match deeper paths."""
    patterns = patterns_of(path, query.from_)
    if context.dialect.exact_patterns:
        return patterns
    if query.by_device and not is_full_path(path):
        return [f"{prefix}{below}.{path}" for prefix in query.from_ for below in ("", ".**")]
    return [pattern + below for pattern in patterns for below in ("", ".**")]


def match_sets(query: Query, context: QueryContext, paths: list[str] | None = None) -> Steps[Matched]:
    """Match the statement's paths, or only these."""
    dialect, paths = context.dialect, written_paths(query) if paths is None else paths
    groups = tuple(tuple(globs_of(path, query, context)) for path in paths)
    if spans_devices(query, context) or (context.device_requests and not dialect.exact_patterns):
        fleet: Fleet = yield MatchSets(groups)
    else:
        patterns = tuple(dict.fromkeys(pattern for group in groups for pattern in group))
        known = dict(zip(patterns, (yield MatchSeries(patterns, exact=True)) if patterns else (), strict=True))
        matches = [
            (number, origin, series)
            for number, group in enumerate(groups)
            for origin, pattern in enumerate(group)
            for series in known[pattern]
        ]
        fleet = fleet_of_series((number, series) for number, _, series in matches)
        origins = {series.device: origin for _, origin, series in sorted(matches, key=itemgetter(1), reverse=True)}
        fleet = replace(fleet, origins=np.array([origins[device] for device in fleet.devices], np.int64))
    if not dialect.exact_patterns:
        fleet = replace(fleet, origins=fleet.origins // 2)
        if len(fleet) < PREFIXES_MIN and (plain := plain_of(query)) is not None:
            plain.matches_many = False
    if not dialect.extended_types:
        fleet = replace(fleet, sets=list(map(_with_storage_types, interruptible(fleet.sets))))
    Reservation("the names of its devices", DEVICE_BYTES * len(fleet))  # until the query ends
    return Matched(paths, fleet)


def _with_storage_types(members: MeasurementSet) -> MeasurementSet:
    if all(one.declared_type == one.type.name for one in members.measurements):
        return members
    measurements = tuple(structs.replace(one, declared_type=one.type.name) for one in members.measurements)
    return structs.replace(members, measurements=measurements)


def interleaves(fleet: Fleet) -> bool:
    """Return whether the series of a device, such as d1.x or d1-x, can sort before some of an earlier one, d1."""
    devices = fleet.devices
    # That needs a name with a character below "/", or devices of different depths.
    skeleton = "\n".join([*devices, ""]).encode().translate(None, _FROM_SLASH)
    if skeleton == skeleton[: skeleton.find(b"\n") + 1] * len(devices) and not skeleton.translate(None, b".\n"):
        return False
    return any(map(lt, devices[1:], map(add, devices, repeat("/"))))


def in_from_order(fleet: Fleet) -> Fleet:
    """Order the devices by the first prefix of FROM that matches them."""
    return fleet.take(np.argsort(fleet.origins, kind="stable")) if fleet.origins.any() else fleet


def shown_devices(devices: Sequence[str], quoted: bool = True) -> TextColumn:
    """Return the name of each device, as `shown_path` if `quoted`; there is at least one."""
    text = "\n".join(devices) + "\n"
    if any(sign in text for sign in '"`*') or text.count("\n") != len(devices):
        return TextColumn.of([(shown_path(device) if quoted else device).encode() for device in devices])
    data = text.encode()
    if not quoted:
        return split_terminated(data, b"\n")
    codes = np.frombuffer(data, np.uint8)
    if data.translate(None, _PLAIN_BYTES) or ((codes[:-1] == ord(".")) & (codes[1:] <= ord("9"))).any():
        data = _QUOTED_NODE.sub(lambda node: f".`{node[1]}`", text).encode()
    return split_terminated(data, b"\n")
