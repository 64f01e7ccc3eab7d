"""Conversion factors for a cluster's timestamp precision (`timestamp_precision`)."""

from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN

PER_SECOND = {"ms": 1_000, "us": 1_000_000, "ns": 1_000_000_000}
PER_MS = {unit: count // 1_000 for unit, count in PER_SECOND.items()}


def from_ms(time_ms: int, precision: str) -> int:
    """Convert a time or duration from milliseconds to the given precision, clamped to the int64 range."""
    return min(max(time_ms * PER_MS[precision], INT64_MIN), INT64_MAX)
