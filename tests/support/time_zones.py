"""Replaces time zone rules, and models the windows of `time_bucket` by watching a clock minute by minute."""

import shutil
import zoneinfo
from contextlib import contextmanager
from datetime import datetime
from importlib.resources import files
from unittest.mock import patch

from iotdb_cluster.common import zone_rules
from iotdb_cluster.common.cache import clear_caches

DAY_MINUTES = 1_440
MONDAY_MINUTES = 10_959 * DAY_MINUTES  # 2000-01-03, the default origin


def forget_rules():
    for function in (zone_rules.rules_of, zone_rules.region, zone_rules.region_with_rules, zone_rules.load_all_rules):
        function.cache_clear()
    zoneinfo.ZoneInfo.clear_cache()
    clear_caches()


@contextmanager
def system_rules_of(other, directory):
    """Give every region the rules of another in the operating system's database."""
    directory.mkdir()
    (directory / "rules").write_bytes(zone_rules.rules_of(other))
    for name in zone_rules.region_names():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).symlink_to(directory / "rules")
    original = zoneinfo.TZPATH
    zoneinfo.reset_tzpath([directory])
    forget_rules()
    try:
        yield
    finally:
        zoneinfo.reset_tzpath(original)
        forget_rules()


@contextmanager
def updated_package(name, other, directory):
    """Act as if an update of the package tzdata had given one region the rules of another."""
    shutil.copytree(str(files("tzdata")), directory)
    (directory / "zoneinfo" / name).write_bytes(zone_rules.rules_of(other))
    forget_rules()
    try:
        with patch.object(zone_rules, "files", lambda _: directory):
            yield
    finally:
        forget_rules()


def bucket_starts(zone, seconds, width_minutes, offset_minutes=0):
    """Return the start of the window of each Unix time, for clocks that change at whole minutes."""
    starts = {}
    first_seen = {}
    start = previous_clock = peak = None
    for minute in range(min(seconds) // 60 - width_minutes - 2 * DAY_MINUTES, max(seconds) // 60 + 1):
        clock = minute + int(datetime.fromtimestamp(60 * minute, zone).utcoffset().total_seconds()) // 60
        if width_minutes <= 60:
            if (clock - MONDAY_MINUTES - offset_minutes) % width_minutes == 0 or clock - 1 != previous_clock:
                start = minute
        else:
            keeps_peak = width_minutes % DAY_MINUTES and peak and peak // DAY_MINUTES == clock // DAY_MINUTES
            peak = max(peak, clock) if keeps_peak else clock
            start = first_seen.setdefault((peak - MONDAY_MINUTES - offset_minutes) // width_minutes, minute)
        starts[minute] = 60 * start
        previous_clock = clock
    return [starts[second // 60] for second in seconds]
