"""Estimates whether a pass of scrubbing fits into its interval."""

from __future__ import annotations

import math
from collections.abc import Iterator

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.maintenance.scrub_checks import READ_BYTES_MIN
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.common.wording import count_of, format_size, rounded_duration

HEADROOM = 1.25  # of a suggested value, for growth and for the work that the estimate leaves out


def charged_bytes(shards: int, file_bytes: int) -> int:
    """Return the least that a pass counts against its rate limit: all files, and one small read for each manifest."""
    return file_bytes + shards * READ_BYTES_MIN


def scrub_duration_findings(shards: int, file_bytes: int, settings: Settings) -> Iterator[Finding]:
    """Yield advice if the rate limit makes a pass longer than its interval.

    It is no problem yet, because the passes then follow each other. The scrubber reports one when they are overdue.
    """
    interval_ms = settings.scrub_interval_ms
    pass_bytes = charged_bytes(shards, file_bytes)
    pass_ms = 1000 * pass_bytes / settings.scrub_bytes_per_s
    if not interval_ms or pass_ms <= interval_ms:
        return
    needed_mib_per_s = math.ceil(HEADROOM * 1000 * pass_bytes / interval_ms / MIB)
    yield Finding.advice(
        f"a scrub of its {count_of(shards, 'shards')} with {format_size(file_bytes)} cannot finish within "
        f"scrub_interval_ms ({rounded_duration(interval_ms)}): it takes at least {rounded_duration(pass_ms)}",
        f"set scrub_throughput_mb_per_sec={needed_mib_per_s} or, if the disk cannot spare that, "
        f"scrub_interval_ms={math.ceil(HEADROOM * pass_ms)}; then run LOAD CONFIGURATION",
    )
