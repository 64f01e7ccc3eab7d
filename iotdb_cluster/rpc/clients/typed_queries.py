"""Translates the raw, last and aggregation query calls of 0.13+ clients into SQL."""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import IntEnum
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status

_PATH = re.compile(r"root(?:\.(?:`(?:``|[^`])+`|[\w:@#${}*]+))+")


class AggregationCode(IntEnum):
    """The protocol's codes of aggregation functions, without those for two series or for tables."""

    COUNT = 0
    AVG = 1
    SUM = 2
    FIRST_VALUE = 3
    LAST_VALUE = 4
    MAX_TIME = 5
    MIN_TIME = 6
    MAX_VALUE = 7
    MIN_VALUE = 8
    EXTREME = 9
    TIME_DURATION = 11
    MODE = 12
    STDDEV = 14
    STDDEV_POP = 15
    STDDEV_SAMP = 16
    VARIANCE = 17
    VAR_POP = 18
    VAR_SAMP = 19


def require_path(path: str) -> str:
    """Return the path if it is safe to embed in a statement, and raise CallerError otherwise."""
    if not _PATH.fullmatch(path):
        raise CallerError(Status.PATH_ILLEGAL, f"{path} is not a legal path")
    return path


def _below_root(paths: Iterable[str]) -> list[str]:
    """Validate the paths and strip their `root.` prefix, for use in SELECT ... FROM root."""
    suffixes = [require_path(path).partition(".")[2] for path in paths]
    if not suffixes:
        raise CallerError(Status.ILLEGAL_PARAMETER, "the query needs at least one path")
    return suffixes


def _time_filter(start: int | None, end: int | None) -> str:
    bounds = [f"time {sign} {bound}" for sign, bound in ((">=", start), ("<", end)) if bound is not None]
    return " WHERE " + " AND ".join(bounds) if bounds else ""


def raw_sql(req: Any, _: str) -> str:
    return f"SELECT {', '.join(_below_root(req.paths))} FROM root{_time_filter(req.startTime, req.endTime)}"


def last_sql(req: Any, _: str) -> str:
    """Return the SQL for the latest points of some paths, of one device, or of all series below a prefix."""
    since = None
    if hasattr(req, "paths"):
        paths, since = req.paths, req.time
    elif hasattr(req, "prefixes"):
        paths = [".".join([*req.prefixes, "**"])]
    else:
        paths = [f"{req.deviceId}.{sensor}" for sensor in req.sensors]
    return f"SELECT LAST {', '.join(_below_root(paths))} FROM root{_time_filter(since, None)}"


def aggregation_sql(req: Any, unit: str) -> str:
    """Return the SQL for an aggregation over a time range or its windows. `unit` is the timestamp precision."""
    if len(req.paths) != len(req.aggregations):
        text = f"an aggregation query has {len(req.paths)} paths and {len(req.aggregations)} functions"
        raise CallerError(Status.ILLEGAL_PARAMETER, text)
    names = [_function_name(code) for code in req.aggregations]
    items = [f"{name}({path})" for name, path in zip(names, _below_root(req.paths), strict=True)]
    text = f"SELECT {', '.join(items)} FROM root"
    if not req.interval:
        return text + _time_filter(req.startTime, req.endTime)
    if req.startTime is None or req.endTime is None:
        raise CallerError(Status.ILLEGAL_PARAMETER, "windowed aggregation requires a start time and an end time")
    windows = "".join(f", {length}{unit}" for length in (req.interval, req.slidingStep) if length)
    return f"{text} GROUP BY ([{req.startTime}, {req.endTime}){windows})"


def _function_name(code: int) -> str:
    try:
        return AggregationCode(code).name
    except ValueError:
        text = f"aggregation {code} is not supported by this call: use SQL"
        raise CallerError(Status.ILLEGAL_PARAMETER, text) from None
