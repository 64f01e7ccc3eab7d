"""Keys of grouping sets stay apart if they are written differently, even if they have the same values."""

from collections import Counter

import pytest

from tests.support.memory_tables import MemoryTables

HOUR = 3_600_000
ROWS = [(0, "m1", 100.0), (1, "m1", 110.0), (HOUR, "m1", 120.0), (HOUR, "m2", 5.0)]
SETS = {
    "ROLLUP ({0}, {1})": [(0, 1), (0,), ()],
    "CUBE ({1}, {0})": [(0, 1), (0,), (1,), ()],
    "DISTINCT GROUPING SETS ({0}, ({1}), {0})": [(0,), (1,)],
}
ALIASED = "(SELECT meter AS grp, meter, kwh FROM meters) q"
EPOCH = "floor(extract(epoch FROM time) / 3600) * 3600"
# A source, two keys, and their values for a row.
KEYS = [
    (ALIASED, "grp", "meter", lambda _, meter, __: (meter, meter)),
    (f"{ALIASED} CROSS JOIN (VALUES (1)) v", "grp", "meter", lambda _, meter, __: (meter, meter)),
    (
        "(SELECT meter AS grp, meter, kwh FROM meters CROSS JOIN (VALUES (1)) v) q",
        "grp",
        "meter",
        lambda _, meter, __: (meter, meter),
    ),
    ("meters", "time", "CAST(time AS INT64)", lambda time, *_: (time, time)),
    ("meters", "date_bin(1h, time)", "time_bucket(1h, time)", lambda time, *_: (time - time % HOUR,) * 2),
    ("TUMBLE(meters, 'time', 1h)", "window_start", "date_bin(1h, time)", lambda time, *_: (time - time % HOUR,) * 2),
    ("meters", EPOCH, "date_bin(1h, time)", lambda time, *_: (time // HOUR * 3600, time - time % HOUR)),
    ("meters", "kwh > 100", "meter IS NULL", lambda _, __, kwh: (kwh > 100, False)),
]


@pytest.fixture(scope="module")
def db():
    return MemoryTables().create("meters", "meter STRING TAG, kwh DOUBLE", ROWS)


@pytest.mark.parametrize("sets", SETS)
@pytest.mark.parametrize(("source", "first", "second", "values"), KEYS, ids=[" ".join(each[:3]) for each in KEYS])
def test_a_subtotal_leaves_out_only_its_own_key(db, sets, source, first, second, values):
    totals = Counter()
    for grouped in SETS[sets]:
        for row in ROWS:
            keys = (value if index in grouped else None for index, value in enumerate(values(*row)))
            totals[*keys, 2 * (0 not in grouped) + (1 not in grouped)] += row[2]
    expected = Counter((*keys, total) for keys, total in totals.items())
    text = (
        f"SELECT {first}, {second}, grouping({first}, {second}), sum(kwh) FROM {source} "
        f"GROUP BY {sets.format(first, second)}"
    )
    assert Counter(db.query(text)[1]) == Counter(db.query(text, pushdown=False)[1]) == expected


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        (
            f"SELECT grp, meter, sum(kwh) FROM {ALIASED} WHERE kwh > 5 GROUP BY ROLLUP (grp, meter)",
            [("m1", "m1", 330), ("m1", None, 330), (None, None, 330)],
        ),
        (
            "SELECT upper(meter), loud FROM (SELECT upper(meter) AS loud, meter FROM meters WHERE kwh = 5) q "
            "GROUP BY ROLLUP (meter, loud)",
            [("M2", "M2"), ("M2", None), (None, None)],
        ),
        (
            "SELECT meter AS a, meter AS b FROM meters WHERE kwh = 5 GROUP BY ROLLUP (a, b)",
            [("m2", "m2"), ("m2", None), (None, None)],
        ),
        (
            "SELECT UPPER(m.meter), length((upper(meter))) FROM meters m WHERE kwh = 5 "
            "GROUP BY ROLLUP (meter, upper(meter), (Upper(m.meter)))",
            [("M2", 2), ("M2", 2), (None, None), (None, None)],
        ),
        (
            "SELECT CAST(extract(hour FROM time) AS INTEGER) FROM meters WHERE kwh = 5 "
            "GROUP BY GROUPING SETS (time, CAST(time AS DATE), date_trunc('hour', time))",
            [(1,), (None,), (None,)],
        ),
    ],
)
def test_an_expression_reads_the_key_that_it_spells(db, text, expected):
    assert Counter(db.query(text)[1]) == Counter(db.postgres_query(text)[1]) == Counter(expected)


def test_a_key_can_be_selected_in_another_spelling_if_nothing_else_supplies_it(db):
    text = "SELECT time_bucket(1h, time), count(*) FROM meters GROUP BY ROLLUP (date_bin(1h, time)) ORDER BY 1"
    assert db.query(text)[1] == [(0, 2), (HOUR, 2), (None, 4)]
