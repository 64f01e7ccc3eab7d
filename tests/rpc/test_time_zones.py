from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest

from iotdb_cluster.rpc.zones import canonical_zone, is_offset, zone_info


@pytest.mark.parametrize(
    ("text", "canonical", "hours"),
    [
        ("Z", "Z", 0), ("+0000", "Z", 0), ("-00:00", "Z", 0), ("+8", "+08:00", 8), ("+08", "+08:00", 8),
        ("+0800", "+08:00", 8), ("+08:00", "+08:00", 8), ("+080000", "+08:00", 8), ("+08:00:00", "+08:00", 8),
        ("-0330", "-03:30", -3.5), ("-03:30:30", "-03:30:30", -3.5 - 30 / 3600), ("+18:00", "+18:00", 18),
        ("UTC", "UTC", 0), ("GMT", "GMT", 0), ("UT", "UT", 0), ("UTC+8", "UTC+08:00", 8), ("GMT+8", "GMT+08:00", 8),
        ("GMT+08:00", "GMT+08:00", 8), ("UT-3", "UT-03:00", -3), ("UTC+0", "UTC", 0),
        ("Asia/Shanghai", "Asia/Shanghai", 8), ("GMT0", "GMT0", 0), ("Etc/GMT+8", "Etc/GMT+8", -8),
    ],
)  # fmt: skip
def test_java_time_zone_ids_are_parsed_and_normalized(text: str, canonical: str, hours: float) -> None:
    assert canonical_zone(text) == canonical
    assert canonical_zone(canonical) == canonical
    instant = datetime(2020, 1, 1, tzinfo=UTC)
    assert zone_info(text).utcoffset(instant) == timedelta(hours=hours)


@pytest.mark.parametrize(
    "text",
    [
        "", "z", "+", "8", "+8:00", "+080", "+19", "+18:01", "+08:60", "+0８", "+08:00:00:00", "UTC8", "UTC+", "GMT+x",
        "asia", "Asia", "Asia/Nowhere", "../../etc/passwd", "/etc/passwd", "Asia/../UTC", "a\0b", "x" * 5000,
    ],
)  # fmt: skip
def test_invalid_time_zone_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"zone|offset"):
        canonical_zone(text)
    with pytest.raises(ValueError, match=r"zone|offset"):
        zone_info(text)


def test_is_offset_distinguishes_fixed_offsets_from_region_names() -> None:
    assert all(map(is_offset, ("Z", "+08:00", "UTC", "GMT+8")))
    assert not any(map(is_offset, ("Asia/Shanghai", "Zulu", "")))
