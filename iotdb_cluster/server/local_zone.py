"""Finds the name of the machine's time zone, which unlike a fixed offset accounts for daylight saving time."""

from __future__ import annotations

import os
from datetime import datetime
from pathlib import Path

from iotdb_cluster.rpc.zones import canonical_zone


def machine_zone() -> str:
    """Return the machine's time zone, such as `Europe/Berlin`, or its current offset if it has no name."""
    for name in (os.environ.get("TZ", "").lstrip(":"), _zone_from_localtime(), _zone_from_timezone_file()):
        try:
            return canonical_zone(name)
        except ValueError:
            continue
    offset = datetime.now().astimezone().strftime("%z")
    return canonical_zone(offset[:5]) if offset else "Z"


def _zone_from_localtime() -> str:
    _, _, name = os.path.realpath("/etc/localtime").partition("zoneinfo/")
    return name


def _zone_from_timezone_file() -> str:
    file = Path("/etc/timezone")
    return file.read_text().strip() if file.exists() else ""
