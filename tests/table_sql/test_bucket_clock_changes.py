"""The windows of `time_bucket` around clock changes, in both dialects and in every plan, compared with a model."""

from collections import Counter
from datetime import UTC, datetime
from functools import partial

import pytest

from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.zone_rules import region
from tests.support.memory_tables import MemoryTables
from tests.support.time_zones import bucket_starts

CLOCK_CHANGES = [
    ("Europe/Berlin", "2025-10-26T01:00Z", "ms"),
    ("America/Chicago", "2025-03-09T08:00Z", "ns"),
    ("Australia/Lord_Howe", "2025-04-05T15:00Z", "us"),  # back by half an hour
    ("Australia/Lord_Howe", "2024-10-05T15:30Z", "ms"),
    ("America/Havana", "2020-11-01T05:00Z", "ms"),  # midnight occurs twice
    ("America/Havana", "2025-03-09T05:00Z", "ms"),  # midnight is skipped
    ("America/Santiago", "2025-04-06T03:00Z", "ms"),  # back from midnight
    ("America/St_Johns", "2006-10-29T02:31Z", "ms"),  # back over midnight
    ("Antarctica/Troll", "2024-10-27T01:00Z", "ms"),  # back by two hours
    ("Pacific/Apia", "2011-12-30T10:00Z", "ms"),  # a day is skipped
    ("Europe/London", "1965-10-24T02:00Z", "ns"),
]
WIDTHS_AND_OFFSETS = [(15, 0), (60, 0), (45, 10), (90, 0), (120, 30), (480, 360), (1_440, 0), (1_440, 150)]


def seconds_of(text):
    return int(datetime.fromisoformat(text).timestamp())


def test_the_repeated_hour_has_its_own_windows():
    tables = MemoryTables()
    for time, start in (("00:20", "00:15"), ("01:20", "01:15")):
        expected = seconds_of(f"2025-10-26T{start}Z")
        text = f"SELECT time_bucket(15m, 2025-10-26T{time}:00Z, 'Europe/Berlin')"
        assert tables.query(text)[1] == [(expected * 1_000,)]
        text = f"SELECT time_bucket('15 minutes', '2025-10-26 {time}Z', 'Europe/Berlin')"
        assert tables.postgres_query(text)[1] == [(datetime.fromtimestamp(expected, UTC),)]


@pytest.mark.parametrize(
    ("arguments", "hours"),
    [
        ("8h, time, 'Europe/Berlin', 6h", {"25T20:00": 9, "26T05:00": 8}),  # the night shift is longer
        ("2h, time, 'Europe/Berlin'", {"25T22:00": 2, "26T00:00": 3, "26T03:00": 2}),
        ("1h, time, 'Europe/Berlin'", {"26T00:00": 1, "26T01:00": 1, "26T02:00": 1}),
        ("1d, time, 'Europe/Berlin'", {"25T22:00": 25}),
    ],
)
def test_only_windows_of_more_than_an_hour_get_longer(arguments, hours):
    first = seconds_of("2025-10-25T00:00Z")
    tables = MemoryTables().create("t", "v INT32", [((first + 3_600 * hour) * 1_000, 1) for hour in range(72)])
    counts = dict(tables.query(f"SELECT time_bucket({arguments}), count(*) FROM t GROUP BY 1")[1])
    assert {start: counts[seconds_of(f"2025-10-{start}Z") * 1_000] for start in hours} == hours


@pytest.mark.slow
@pytest.mark.parametrize("method", ["query", "postgres_query"])
@pytest.mark.parametrize(("name", "change", "precision"), CLOCK_CHANGES)
def test_every_plan_has_the_windows_of_the_model(name, change, precision, method):
    middle, unit = seconds_of(change), PER_SECOND[precision]
    seconds = sorted({middle + n * step - early for n in range(-9, 10) for step in (900, 10_000) for early in (0, 1)})
    tables = MemoryTables().create("t", "z STRING TAG, v INT32", [(second * unit, name, 1) for second in seconds])
    tables.now = middle * 1_000

    def query(text, **options):
        rows = getattr(tables, method)(text, precision=precision, **options)[1]
        return [(start // unit if method == "query" else int(start.timestamp()), *rest) for start, *rest in rows]

    for width, offset in WIDTHS_AND_OFFSETS:
        model = partial(bucket_starts, region(name), width_minutes=width, offset_minutes=offset)
        starts = model(seconds)
        assert all(start <= second for start, second in zip(starts, seconds, strict=True))
        counts = sorted(Counter(starts).items())
        key = f"time_bucket(INTERVAL '{width} minutes', time, '{name}', INTERVAL '{offset} minutes')"
        for where in ("", "WHERE v > 0", f"WHERE v > 0 AND time >= to_timestamp({seconds[0]})"):
            assert query(f"SELECT {key}, count(*) FROM t {where} GROUP BY 1 ORDER BY 1") == counts, (key, where)
        assert query(f"SELECT {key}, count(*) FROM t GROUP BY 1 ORDER BY 1 DESC LIMIT 2") == counts[:-3:-1], key
        for each in (key, key.replace(f"'{name}'", "z")):
            assert query(f"SELECT {each} FROM t ORDER BY time") == [(start,) for start in starts], each
        folded = key.replace(" time,", f" to_timestamp({middle}),")
        assert query(f"SELECT {folded}") == [(starts[seconds.index(middle)],)], key

        for low, high in ((seconds[0], seconds[-1]), (middle + 600, middle + 2_400), (middle - 600, middle)):
            selected = Counter(start for start, second in zip(starts, seconds, strict=True) if low <= second <= high)
            filled = [(start, selected.get(start)) for start in sorted(set(model([*range(low, high, 60), high])))]
            text = (
                f"SELECT {key.replace('bucket', 'bucket_gapfill')}, count(*) FROM t "
                f"WHERE time BETWEEN to_timestamp({low}) AND to_timestamp({high}) GROUP BY 1 ORDER BY 1"
            )
            assert query(text) == query(text, pushdown=False) == filled, text


@pytest.mark.parametrize("width", ["15m", "90m", "1d"])
def test_null_times_and_zones_have_no_window(width):
    tables = MemoryTables().create("t", "z STRING TAG, seen TIMESTAMP", [(0, None, None)])
    keys = f"time_bucket({width}, seen, 'Europe/Berlin'), time_bucket({width}, time, z)"
    assert tables.query(f"SELECT {keys}, count(*) FROM t GROUP BY 1, 2")[1] == [(None, None, 1)]
