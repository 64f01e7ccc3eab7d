"""The machine's time zone by its name, so that every date gets the offset of its own day."""

from __future__ import annotations

import os
from datetime import datetime, tzinfo
from pathlib import Path

from iotdb_cluster.rpc.zones import canonical_zone, zone_info


def machine_zone() -> str:
    """`Europe/Berlin`; today's offset where the system tells no name."""
    for name in (os.environ.get("TZ", "").lstrip(":"), _linked(), _written()):
        try:
            return canonical_zone(name)
        except ValueError:
            continue
    offset = datetime.now().astimezone().strftime("%z")
    return canonical_zone(offset[:5]) if offset else "Z"


def _linked() -> str:
    _, _, name = os.path.realpath("/etc/localtime").partition("zoneinfo/")
    return name


def _written() -> str:
    file = Path("/etc/timezone")
    return file.read_text().strip() if file.exists() else ""


def zone_of(name: str) -> tzinfo:
    """ValueError where there is no such zone."""
    return zone_info(name)
