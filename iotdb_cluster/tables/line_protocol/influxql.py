"""Parses the InfluxQL statements that collectors send before they write."""

from __future__ import annotations

import re
from typing import NamedTuple

from iotdb_cluster.common.lexical_rules import INFLUXQL
from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.tables.errors import syntax_error

_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": HOUR_MS, "d": DAY_MS, "w": 7 * DAY_MS}
_NAME = rf"(?>{'|'.join(span.filled for span in INFLUXQL.names)}|[\w-]++)"
_DURATION = r"(?>INF|(?>\d{1,18}(?:ms|[smhdw]))++|0)"
_OPTIONS = (
    rf"(?: DURATION (?P<duration>{_DURATION}))?(?: REPLICATION \d++)?(?: SHARD DURATION {_DURATION})?"
    rf"(?: NAME (?P<policy>{_NAME}))?"
)
_FORMS = {
    "create": rf"CREATE DATABASE (?P<database>{_NAME})(?: WITH(?= \w){_OPTIONS})?",
    "drop": rf"DROP DATABASE (?P<database>{_NAME})",
    "databases": "SHOW DATABASES",
    "policies": rf"SHOW RETENTION POLICIES(?: ON (?P<database>{_NAME}))?",
}
_PATTERNS = {
    kind: re.compile(r"\s*+" + form.replace(" ", r"\s++") + r"\s*+(?:;[;\s]*+|\Z)", re.IGNORECASE)
    for kind, form in _FORMS.items()
}
_UNSUPPORTED = (
    "of InfluxQL, only SHOW DATABASES, SHOW RETENTION POLICIES, CREATE DATABASE and DROP DATABASE are supported: query "
    "the tables with SQL in a table session; see docs/influx.md"
)


class InfluxStatement(NamedTuple):
    """A parsed InfluxQL statement. Omitted names are empty. `duration_ms` is None if omitted, and 0 for no limit."""

    kind: str
    database: str
    policy: str
    duration_ms: int | None


def parse_influxql(text: str) -> list[InfluxStatement]:
    """Parse statements that are separated by semicolons. Raises CallerError."""
    statements: list[InfluxStatement] = []
    offset = 0
    while offset < len(text) or not statements:
        for kind, pattern in _PATTERNS.items():
            if match := pattern.match(text, offset):
                database, policy, duration = map(match.groupdict().get, ("database", "policy", "duration"))
                statements.append(InfluxStatement(kind, _unquote(database), _unquote(policy), _duration_ms(duration)))
                offset = match.end()
                break
        else:
            raise syntax_error(_UNSUPPORTED)
    return statements


def _unquote(name: str | None) -> str:
    return re.sub(r'\\(["\\])', r"\1", name[1:-1]) if name and name.startswith('"') else name or ""


def _duration_ms(text: str | None) -> int | None:
    if text is None:
        return None
    total = sum(int(count) * _UNITS_MS[unit] for count, unit in re.findall(r"(\d+)(\D+)", text.casefold()))
    if total and not HOUR_MS <= total <= INT64_MAX // 10**6:
        raise syntax_error("the duration of a retention policy must be INF, or between 1 hour and 292 years")
    return total


def duration_text(duration_ms: int | None) -> str:
    """Format a duration as in the results of InfluxDB, where `0s` means no limit."""
    if not duration_ms:
        return "0s"
    return f"{duration_ms // HOUR_MS}h{duration_ms // 60_000 % 60}m{duration_ms % 60_000 / 1000:g}s"
