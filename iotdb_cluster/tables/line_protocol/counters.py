"""Counts the lines that a node rejects or stores under another name, for its metrics, log and `iotdb doctor`."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import PROBLEM_MS, REPORTED_MS, Finding
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.dialects.write_outcomes import exceeds_limit
from iotdb_cluster.tables.errors import FineTimestamp, TableStatus, TimeCollision

logger = logging.getLogger(__name__)

LOG_INTERVAL_MS = 60_000  # for each reason
EXAMPLE_CHARS_MAX = 300

REMEDIES = {
    "syntax": "correct the sender's lines, or the precision of its requests",
    "type": "send values that fit the column, widen a numeric one with ALTER TABLE t ALTER COLUMN c SET DATA TYPE "
    "DOUBLE, or rename the field in the sender",
    "name": "rename the database, measurement, tag or field in the sender",
    "limit": "check the sender's clock, and keep its lines within the limits in docs/limits.md",
    "ttl": "correct the sender's clock or precision, or raise the table's TTL",
    "permission": "GRANT the missing privilege to the sender's user",
    "precision": "round the timestamps or add a tag in the sender, or use a cluster with timestamp_precision=ns",
    "schema": "create the missing database, table or column, or set enable_auto_create_schema=true",
}
ADJUSTMENTS = {
    "table": (
        "stored in a separate table",
        "query that table too, or use one retention policy and spelling in all senders; see docs/influx.md",
    ),
    "column": (
        "stored with a renamed tag or field",
        "query that column too, or change the name or type in the sender; see docs/influx.md",
    ),
    "backslashes": (
        "stored with two backslashes in a tag read as one, to continue the devices of an older table",
        "set influx_legacy_backslashes=false to keep both as InfluxDB does; these tags then start new devices",
    ),
}
FAR_FUTURE = "far future"  # counts inserts of any protocol that older clients and MQTT devices expect to succeed
_FAR_FUTURE_REMEDY = (
    "send timestamps in the cluster's timestamp_precision (Telegraf's outputs.iotdb has a key of that name), and "
    "delete these points, which LAST returns instead of current ones; see docs/clients.md"
)
_BY_STATUS = {Status.SQL_PARSE_ERROR: "syntax", Status.OUT_OF_TTL: "ttl", Status.NO_PERMISSION: "permission"}
_BY_TABLE_STATUS: dict[int, str] = {
    TableStatus.TYPE_MISMATCH: "type",
    TableStatus.ILLEGAL_NAME: "name",
    TableStatus.CATEGORY_MISMATCH: "name",
}


def reason_of(error: CallerError) -> str:
    """Return the key in `REMEDIES` for the error of a rejected line."""
    if exceeds_limit(error):
        return "limit"
    if isinstance(error, TimeCollision | FineTimestamp):
        return "precision"
    return _BY_STATUS.get(error.code) or _BY_TABLE_STATUS.get(error.detailed_code, "schema")


class LineCounters:
    """Line counts since the node started, by the keys of `REMEDIES` and `ADJUSTMENTS`, and `FAR_FUTURE`."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys([*REMEDIES, *ADJUSTMENTS, FAR_FUTURE], 0)
        self._logged_ms: dict[str, float] = {}
        self._latest: dict[str, tuple[float, str]] = {}

    def add(self, reason: str, count: int, example: str, now_ms: float) -> None:
        if not count:
            return
        self.counts[reason] += count
        example = printable(example[:EXAMPLE_CHARS_MAX])
        self._latest[reason] = now_ms, example
        if reason not in ADJUSTMENTS and now_ms - self._logged_ms.get(reason, -LOG_INTERVAL_MS) >= LOG_INTERVAL_MS:
            self._logged_ms[reason] = now_ms
            summary, remedy = self._describe(reason)
            logger.warning("%s so far; last: %s; %s", summary, example, remedy)

    def _describe(self, reason: str) -> tuple[str, str]:
        """Return a message that says how many lines or inserts were counted under `reason`, and the remedy."""
        count = self.counts[reason]
        if reason == FAR_FUTURE:
            return f"{count:,} insert{'s' * (count > 1)} with timestamps after the year 2286", _FAR_FUTURE_REMEDY
        outcome, remedy = ADJUSTMENTS.get(reason) or (f"rejected ({reason})", REMEDIES[reason])
        return f"{count:,} Influx line{'s' * (count > 1)} {outcome}", remedy

    def findings(self, now_ms: float) -> Iterator[Finding]:
        """Yield findings for each recent kind of rejected, adjusted or suspect write."""
        for reason, (time_ms, example) in self._latest.items():
            if (age_ms := now_ms - time_ms) < REPORTED_MS:
                summary, remedy = self._describe(reason)
                text = f"{summary}; last {age_ms // 60_000:.0f} min ago: {example}"
                yield Finding(reason not in ADJUSTMENTS and age_ms < PROBLEM_MS, text, remedy)
