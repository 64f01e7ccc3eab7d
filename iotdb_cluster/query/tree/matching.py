"""Matches a statement's paths by measurement set, and formats the names of many devices."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.columns import TextColumn
from iotdb_cluster.query.budget import Reservation
from iotdb_cluster.query.device_sets import DEVICE_BYTES, Fleet, fleet_of_series
from iotdb_cluster.query.plan import QueryContext
from iotdb_cluster.query.requests import MatchSeries, MatchSets, Steps
from iotdb_cluster.query.tree.planner import patterns_of, written_paths
from iotdb_cluster.schema.java_columns import split_terminated
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.tree.names import shown_path

PREFIXES_MIN = 4  # a statement that names fewer devices one by one is faster series by series
CHUNK_DEVICES_MAX = 16_384  # devices of one request
_PLAIN_BYTES = bytes(code for code in range(128) if chr(code).isalnum()) + b"_.\n"
_QUOTED_NODE = re.compile(r"\.([0-9]+(?=[.\n])|[A-Za-z0-9_\u2e80-\u9fff]*+[^.\n]++)")


@dataclass(frozen=True, slots=True)
class Matched:
    """The devices of a statement. Group i of their sets' `matches` is `paths[i]` under all prefixes of FROM."""

    paths: list[str]
    fleet: Fleet


def spans_devices(query: Query, context: QueryContext) -> bool:
    """Return whether the statement may match many devices, and the cluster can read them together."""
    if not context.device_requests:
        return False
    if len(query.from_) >= PREFIXES_MIN or any("*" in prefix for prefix in query.from_):
        return True
    return any("**" in path or "*" in path.rpartition(".")[0] for path in written_paths(query))


def match_sets(query: Query, context: QueryContext) -> Steps[Matched]:
    paths = written_paths(query)
    groups = tuple(tuple(patterns_of(path, query.from_)) for path in paths)
    if spans_devices(query, context):
        fleet: Fleet = yield MatchSets(groups)
    else:
        patterns = tuple(dict.fromkeys(pattern for group in groups for pattern in group))
        known = dict(zip(patterns, (yield MatchSeries(patterns, exact=True)) if patterns else (), strict=True))
        fleet = fleet_of_series(
            (number, series) for number, group in enumerate(groups) for pattern in group for series in known[pattern]
        )
    Reservation("the names of its devices", DEVICE_BYTES * len(fleet))  # until the query ends
    return Matched(paths, fleet)


def shown_devices(devices: Sequence[str]) -> TextColumn:
    """Return `shown_path` of each device; there is at least one."""
    text = "\n".join(devices) + "\n"
    if any(sign in text for sign in '"`*') or text.count("\n") != len(devices):
        return TextColumn.of([shown_path(device).encode() for device in devices])
    data = text.encode()
    codes = np.frombuffer(data, np.uint8)
    if data.translate(None, _PLAIN_BYTES) or ((codes[:-1] == ord(".")) & (codes[1:] <= ord("9"))).any():
        data = _QUOTED_NODE.sub(lambda node: f".`{node[1]}`", text).encode()
    return split_terminated(data, b"\n")
