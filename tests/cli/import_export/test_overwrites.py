"""Import overwrites values only with --last-wins, and accounts for every value that it reads."""

import random
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export.files import cell_records, records
from iotdb_cluster.cli.import_export.files.batch import ValueCounts
from iotdb_cluster.cli.import_export.files.options import DataFileError

Load = Callable[..., Any]
T = "2024-03-14T10:00:00Z"
MS = 1_710_410_400_000
BERLIN = {"zone": ZoneInfo("Europe/Berlin"), "zone_given": True}


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("date,period,kwh\n2024-03-14,1,1.5\n2024-03-14,2,2.5\n", "use --device-column period, or"),
        (f"owner,site,time,flow\ncity,north,{T},1.5\ncity,east,{T},2.5\n", "use --device-column site, or"),
        (
            f"time,hall,line,t\n{T},a,x,1.5\n{T},a,y,2.5\n{T},b,x,3.5\n{T},b,y,4.5\n",
            "use --device-column hall --device-column line, or",
        ),
        (
            f"time,device,phase,amps\n{T},m,L1,1.5\n{T},m,L2,2.5\n",
            "use --device-column device --device-column phase, or",
        ),
        ("time,amps\n2024-03-14T10:00:00.0001Z,1.5\n2024-03-14T10:00:00.0002Z,2.5\n", "finer timestamp_precision"),
        ("ts,amps\n1710410400000100,1.5\n1710410400000200,2.5\n", "finer timestamp_precision"),
        (f"time,t\n{T},1.5\n2024-03-14T11:00:00+01:00,2.5\n", "are the same instant"),
        (f"time,t\n{T},1\n{T},2\n", "no column distinguishes the rows"),
        (f'{{"time":"{T}","t":1.5}}\n\n{{"time":"{T}","t":2.5}}\n', "lines 1 and 3"),
    ],
)
def test_import_rejects_conflicting_values_and_explains_the_cause(load: Load, content: str, cause: str) -> None:
    with pytest.raises(DataFileError) as error:
        load(content)
    assert cause in str(error.value)
    assert "--last-wins" in str(error.value)
    assert "\n" not in str(error.value)


@pytest.mark.parametrize(("hour", "zone"), [("2025-10-26 02", "Europe/Berlin"), ("2025-11-02 01", "America/Chicago")])
def test_a_repeated_hour_that_is_read_in_another_zone_suggests_the_option(load: Load, hour: str, zone: str) -> None:
    content = f"time,kwh\n{hour}:00,1.5\n{hour}:30,2.5\n{hour}:00,3.5\n{hour}:30,4.5\n"
    with pytest.raises(DataFileError, match=r"daylight saving time ends .* --zone"):
        load(content)
    assert load(content, zone=ZoneInfo(zone), zone_given=True).values == {"root.f.kwh": [1.5, 2.5, 3.5, 4.5]}
    for other in (content.replace(hour, "2025-07-01 12"), content.replace("0,", "0:00Z,")):
        with pytest.raises(DataFileError, match="Z; no column distinguishes"):
            load(other)


def test_rows_with_equal_timestamps_may_fill_different_columns(load: Load) -> None:
    loaded = load(f"time,a,b\n{T},1,\n{T},,2\n")
    assert loaded.points == {"root.f.a": {MS: 1}, "root.f.b": {MS: 2}}
    assert loaded.counts == ValueCounts(read=4, stored=2, empty=2)


def test_import_detects_conflicting_values_across_files(load: Load) -> None:
    first, second = f"time,a\n{T},1\n", f"time,a,b\n{T},2,3\n"
    with pytest.raises(DataFileError, match=r"0/f.csv, line 2, and .*1/f.csv, line 2, give root.f.a different values"):
        load(first, second)
    loaded = load(first, second, last_wins=True)
    assert loaded.values == {"root.f.a": [2], "root.f.b": [3]}
    assert loaded.counts == ValueCounts(read=3, stored=2, excluded=1)
    assert load(first, first).values == {"root.f.a": [1]}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_last_wins_import_matches_dict_model(load: Load, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """An import with --last-wins keeps the last value of each point, as a dict does.

    Small limits force many blocks and sort buckets. With an odd seed, only the first and last rows conflict.
    """
    monkeypatch.setattr(records, "BLOCK_BYTES", 700)
    monkeypatch.setattr(cell_records, "BUCKET_RECORDS", 50)
    monkeypatch.setattr(cell_records, "BUFFERED_RECORDS_MAX", 40)
    rng = random.Random(seed)
    rows = [
        (
            MS + (index if seed % 2 else rng.randrange(80)),
            rng.choice("xyz"),
            rng.randrange(9),
            rng.choice(["p", "q", ""]),
        )
        for index in range(200)
    ]
    rows.append((*rows[0][:2], 99, ""))
    contents = [
        "time,device,n,s\n" + "".join(",".join(map(str, row)) + "\n" for row in half) for half in (rows[:90], rows[90:])
    ]
    expected: dict[str, dict[int, Any]] = {}
    for time, device, *values in rows:
        for name, value in zip("ns", values, strict=True):
            if value != "":
                expected.setdefault(f"root.f.{device}.{name}", {})[time] = value
    for files in (contents, [contents[0] + contents[1].partition("\n")[2]]):
        with pytest.raises(DataFileError, match="would be overwritten"):
            load(*files)
        loaded = load(*files, last_wins=True)
        read, stored, empty = 2 * len(rows), sum(map(len, expected.values())), sum(row[3] == "" for row in rows)
        assert loaded.points == expected
        assert loaded.counts == ValueCounts(read, stored, empty, 0, read - stored - empty)


@pytest.mark.parametrize("minutes", [60, 15, 1])
@pytest.mark.parametrize("order", ["by time", "descending", "by device"])
def test_repeated_dst_hour_is_not_an_import_conflict(
    load: Load, monkeypatch: pytest.MonkeyPatch, minutes: int, order: str
) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", 1_500)
    start = datetime(2024, 10, 26, 22, tzinfo=UTC)
    times = [start + timedelta(minutes=step) for step in range(0, 300, minutes)]
    rows = [(time, device) for time in (times[::-1] if order == "descending" else times) for device in "ab"]
    if order == "by device":
        rows.sort(key=lambda row: row[1])
    lines = [f"{time.astimezone(BERLIN['zone']):%F %R},{device},{time.timestamp():.0f}\n" for time, device in rows]
    expected = {int(time.timestamp()) * 1000: int(time.timestamp()) for time in times}
    assert load("time,device,n\n" + "".join(lines), **BERLIN).points == {"root.f.a.n": expected, "root.f.b.n": expected}


def test_time_in_dst_gap_conflicts_with_the_following_hour(load: Load) -> None:
    with pytest.raises(DataFileError, match=r"2024-03-31 02:30.* does not exist in Europe/Berlin"):
        load("time,a\n2024-03-31 02:30,1\n2024-03-31 03:30,2\n", **BERLIN)


def test_import_counts_each_value_as_stored_empty_rejected_or_excluded(load: Load) -> None:
    content = (
        "time,a(INT32),b,skip,unused\n"
        f"{MS},1,x,7,\n"  # 2 stored, 1 excluded, 1 empty
        f"{MS + 1},n/a,,,\n"  # 4 empty
        f"{MS + 2},1.5,y,7,\n"  # 2 rejected, 1 excluded, 1 empty
        "soon,4,z,,\n"  # 2 rejected, 2 empty
        f"{MS + 3},5,w\n"  # 2 stored, 2 empty
        f"{10**13 + 1},6,,,\n"  # 1 rejected, 3 empty
        ",,,,\n"
    )
    loaded = load(content, rename={"skip": ""}, time_format="ms", pad_short_rows=True)
    assert loaded.counts == ValueCounts(read=24, stored=4, empty=13, rejected=5, excluded=2)
    assert [reason.split("'")[1] for reason in loaded.reasons] == ["4", "5", "7"]
