"""The units of the durations in the meta state: the partition interval and TTLs.

Release 0.1 treated all timestamps as ms. Clusters that it bootstrapped with us or ns precision keep its partitions,
which are 1,000 or 1,000,000 times shorter than configured. Their TTLs had no effect, so points may have been kept for
years; such a TTL therefore stays inactive until it is set again. It is then stored with a marker bit, because nodes of
both releases apply the command.
"""

from collections.abc import Mapping
from typing import Any

UNIT_KEY = "interval_unit"  # a setting of clusters with us or ns precision; release 0.1 did not write it
ACTIVE_TTL_BIT = 1 << 62


def has_legacy_time_units(settings: Mapping[str, Any]) -> bool:
    """Return whether release 0.1 bootstrapped the cluster with us or ns precision, and so stored durations in ms."""
    return settings.get("timestamp_precision", "ms") != "ms" and UNIT_KEY not in settings


def mark_ttl_active(ttl_ms: int) -> int:
    """Add the marker bit that activates a TTL in a cluster that release 0.1 bootstrapped with us or ns precision."""
    return min(ttl_ms, ACTIVE_TTL_BIT - 1) | ACTIVE_TTL_BIT
