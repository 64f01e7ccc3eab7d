"""The tolerant `counter_diff` equals a naive model, and adds up to what a simulated meter has consumed."""

import math
import random
from collections import Counter

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.counter_model import tolerant_steps, untidy_meter
from tests.support.memory_tables import MemoryTables

HOUR = 3_600_000
BOTH_PORTS = pytest.mark.parametrize("port", ["query", "postgres_query"])


def meters(kind, *series):
    rows = [(at * HOUR // 2, f"m{n:02}", value) for n, values in enumerate(series) for at, value in enumerate(values)]
    return MemoryTables().create("m", f"meter STRING TAG, kwh {kind}", rows)


@pytest.mark.parametrize(
    ("kind", "readings", "options", "total"),
    [
        ("DOUBLE", [25000, 25001, 25000.999, 25004], "tolerance => 0.001", 4),
        ("FLOAT", [25000, 25001, 25000.999, 25004], "tolerance => 0.001", 4),
        ("DOUBLE", [25000, 24000, 25004], "tolerance => kwh / 10", 4),
        ("DOUBLE", [0, 25000, 0, 0, math.nan, -9999, 25004, 0], "time, tolerance => 0, strict => false", 4),
        ("DOUBLE", [25000, 25001, 0, 3], "tolerance => 1", 4),
        ("INT32", [65534, 65535, 0, 2], "rollover => 65536", 4),
        ("INT32", [65534, 1, 65535, 2], "rollover => 65536, tolerance => 2", 4),
        ("INT32", [50000, 50001, 3], "rollover => 65536", 4),
        ("INT32", [50000, 49600, 50004], "rollover => 65536", 4),
        ("INT32", [50000, 49600, 50004], "tolerance => 1", 4),
        ("INT32", [50000, 49999, 50004], "tolerance => 0", 50004),
        ("INT64", [2**62 - 3, 2**62 - 2, 1], f"rollover => {2**62}", 4),
    ],
)
@BOTH_PORTS
def test_dips_zeros_rollovers_and_resets(port, kind, readings, options, total):
    db = meters(kind, readings)
    assert getattr(db, port)(f"SELECT sum(counter_diff(kwh, {options})) FROM m")[1] == [(pytest.approx(total),)]
    assert not db.warnings


@pytest.mark.parametrize("kind", ["DOUBLE", "INT32"])
@pytest.mark.parametrize(("port", "pushdown"), [("query", True), ("postgres_query", False)])
def test_steps_equal_the_model_and_windows_add_up_to_the_consumption(port, pushdown, kind):
    rng = random.Random(port + kind)
    series, consumed = zip(*(untidy_meter(rng, 120) for _ in range(8)), strict=True)
    noise = [rng.choice((None, 0, 1, 2, 3, 500, 850, 891, 899, 900, 989, 998, 999, 1000)) for _ in range(400)]
    db = meters(kind, *series, noise)
    steps = [list(tolerant_steps(values, 2, 1000)) for values in (*series, noise)]
    call = "counter_diff(kwh, tolerance => 2, rollover => 1000, strict => false)"

    def run(text):
        return [row[-1] for row in getattr(db, port)(text, pushdown=pushdown)[1]]

    assert tuple(sum(filter(None, own)) for own in steps[:-1]) == consumed
    assert run(f"SELECT {call} FROM m ORDER BY meter, time") == [step for own in steps for step in own]
    for unit, rows in ("hour", 2), ("day", 48):
        expected = Counter()
        for meter, own in enumerate(steps):
            for at, step in enumerate(own):
                expected[meter, at // rows] += step or 0
        text = f"SELECT meter, date_trunc('{unit}', time), coalesce(sum({call}), 0) FROM m GROUP BY 1, 2 ORDER BY 1, 2"
        assert run(text) == list(expected.values())
        assert not pushdown or db.requests[-1].fragment.neighbors


def total_or_error(db, text, port="query", **options):
    db.now = 9 * HOUR
    try:
        return getattr(db, port)(text, **options)[1][0][0]
    except CallerError as error:
        return error.message


@pytest.mark.parametrize("source", ["m", "HOLD(m)"])
@pytest.mark.parametrize("options", ["tolerance => 19", "rollover => 1000"])
@BOTH_PORTS
def test_a_fall_just_beyond_the_tolerance_is_refused(port, source, options):
    db = meters("INT32", [500, 0, 480, 504])
    text = f"SELECT sum(counter_diff(kwh, {{}})) FROM {source}"
    assert "back near its level" in total_or_error(db, text.format(options), port)
    assert total_or_error(db, text.format(f"{options}, strict => false"), port) == pytest.approx(504)
    assert total_or_error(db, text.format("tolerance => 20"), port) == pytest.approx(4)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT sum(counter_diff(kwh{})) FROM m",
        "SELECT sum(counter_diff(kwh{})) FROM HOLD(m, SIZE => '20 minutes')",
        "SELECT increase(kwh{}) FROM m",
        "SELECT rate(kwh{}) * (max(extract(epoch FROM time)) - min(extract(epoch FROM time))) FROM m",
    ],
)
@pytest.mark.parametrize(("port", "pushdown"), [("query", True), ("postgres_query", False)])
def test_a_plain_counter_that_returns_to_its_level_is_refused(port, pushdown, query):
    for readings, with_resets, is_doubtful in (
        ([730, 0, 736], 736, True),
        ([42.5, 43, 0, None, 0, math.nan, 0, 43.25, 44], 44.5, True),
        ([730, 690, 736], 736, True),
        ([730, 0, 0, 12, 800], 800, False),
        ([730, 600, 736], 736, False),
        ([0, 0, 730, 736], 736, False),
        ([730, 736, 0], 6, False),
        ([3, 0, 5, 0, 5], 10, False),
        ([4.125, 0, 4.25], 4.25, True),
        ([4.125, 4, 4.25], 4.25, True),
        ([4.125, 0, 0.5], 0.5, False),
    ):
        db = meters("DOUBLE", readings)
        assert total_or_error(db, query.format(", strict => false"), port, pushdown=pushdown) == pytest.approx(
            with_resets
        )
        outcome = total_or_error(db, query.format(""), port, pushdown=pushdown)
        assert "back near its level" in outcome if is_doubtful else outcome == pytest.approx(with_resets)


@pytest.mark.parametrize(
    "query",
    [
        "SELECT increase(kwh) FROM m",
        "SELECT meter, irate(kwh) FROM m GROUP BY 1",
        "SELECT date_trunc('day', time), sum(counter_diff(kwh)) FROM m GROUP BY 1",
        "SELECT counter_diff(kwh, rollover => 100) FROM m",
    ],
)
@pytest.mark.parametrize(("port", "pushdown"), [("query", True), ("postgres_query", False)])
def test_the_error_names_the_device_and_time_unless_a_saved_query_may_hide_them(port, pushdown, query):
    db = meters("INT32", [1, 2, 3, 4], [5, 6, 7, -8], [9, 9, 9, 9])
    assert "of the device (m01) at 1970-01-01T01:30:00.000Z has" in total_or_error(db, query, port, pushdown=pushdown)
    db.create_view("saved", "SELECT * FROM m")
    assert "a counter has" in total_or_error(db, query.replace("FROM m", "FROM saved"), port, pushdown=pushdown)


STEP = "counter_diff(kwh, tolerance => 1, rollover => 65536)"
SIGNED = 32000, 32700, -32000, -31000, -100, 500
ERROR_CODE = 500, 2**32 - 1, 504, 510
COUNTER_QUERIES = [
    "SELECT sum({}) FROM {}",
    "SELECT meter, sum({}) FILTER (WHERE time > '1970-01-01 01:45') FROM {} GROUP BY ROLLUP (meter) ORDER BY 1",
    "SELECT {} FROM {} ORDER BY time",
    "SELECT sum({}) OVER (ORDER BY time) FROM {} ORDER BY time",
    "SELECT sum(d) FROM (SELECT time, {} AS d FROM {}) s WHERE time >= '1970-01-01'",
    "SELECT DISTINCT d FROM (SELECT meter, {} AS d FROM {}) s WHERE meter <> 'x' ORDER BY 1",
    "SELECT sum(d) FROM (SELECT {} AS d FROM {} UNION ALL SELECT 1) s",
    "WITH s AS MATERIALIZED (SELECT meter, {} AS d FROM {}) SELECT sum(s.d) FROM s JOIN s o USING (meter)",
    "SELECT (SELECT sum({}) FROM {} s WHERE s.meter = o.meter) FROM m o",
]


@pytest.mark.parametrize("source", ["m", "HOLD(m)"])
@pytest.mark.parametrize("query", COUNTER_QUERIES)
@pytest.mark.parametrize(("port", "pushdown"), [("query", True), ("postgres_query", False)])
def test_an_impossible_reading_is_refused(port, pushdown, query, source):
    cases = (STEP, SIGNED), (STEP, ERROR_CODE), ("counter_diff(kwh)", SIGNED), (STEP, (65000, 0, 65536, 3))
    for call, readings in cases:
        db = meters("INT64", readings)
        db.now = 9 * HOUR
        text = query.format(call, source)
        if readings in (SIGNED, ERROR_CODE):
            with pytest.raises(CallerError, match="above its rollover"):
                getattr(db, port)(text, pushdown=pushdown)
        else:
            assert getattr(db, port)(text, pushdown=pushdown)[1] == db.query(text, checks_resets=False)[1]


@pytest.mark.parametrize("call", ["increase(kwh)", "sum(counter_diff(kwh))"])
def test_an_impossible_reading_after_the_first_rows_is_refused(call):
    rows = [(time, f"m{n:04}", -7 if (n, time) == (4_999, 1) else time) for n in range(5_000) for time in range(2)]
    with pytest.raises(CallerError, match="below 0"):
        MemoryTables().create("m", "meter STRING TAG, kwh INT32", rows).query(f"SELECT meter, {call} FROM m GROUP BY 1")


@pytest.mark.parametrize("source", ["m", "HOLD(m)"])
@pytest.mark.parametrize("pushdown", [True, False])
def test_a_negative_reading_is_skipped_only_on_request(source, pushdown):
    db = meters("INT32", [500, -(2**31), 504])
    text = f"SELECT sum(counter_diff(kwh, tolerance => 1{{}})) FROM {source}"
    assert "below 0" in total_or_error(db, text.format(""), pushdown=pushdown)
    assert total_or_error(db, text.format(", strict => false"), pushdown=pushdown) == 4


@pytest.mark.parametrize("call", ["increase(kwh)", "rate(kwh)", "irate(kwh)", "sum(counter_diff(kwh))"])
@pytest.mark.parametrize(("port", "pushdown"), [("query", True), ("postgres_query", False)])
def test_a_plain_counter_may_be_negative_while_it_grows(port, pushdown, call):
    for readings in SIGNED, (-900, -901, -5, math.nan, 2):
        db = meters("DOUBLE", readings)
        db.create_view("saved", f"SELECT {call} AS growth FROM m")
        for text in (f"SELECT {call} FROM m", "SELECT growth FROM saved"):
            if readings is SIGNED:
                with pytest.raises(CallerError, match="below 0"):
                    getattr(db, port)(text, pushdown=pushdown)
            else:
                assert getattr(db, port)(text, pushdown=pushdown)[1][0][0] > 0
                assert not db.warnings


@pytest.mark.parametrize(
    ("readings", "value", "total"),
    [
        (SIGNED, "CASE WHEN kwh < 0 THEN kwh + 65536 ELSE kwh END", 34036),
        (ERROR_CODE, "CASE WHEN kwh BETWEEN 0 AND 65535 THEN kwh END", 10),
    ],
)
def test_the_remedies_give_the_growth_in_the_data_groups(readings, value, total):
    db = meters("INT64", readings)
    text = f"SELECT sum(d) FROM (SELECT {STEP.replace('kwh', value)} AS d FROM m) s"
    assert db.query(text)[1] == [(total,)]
    assert not db.warnings
    assert db.requests[-1].fragment.neighbors


def test_a_cached_plan_takes_each_tolerance():
    db = meters("DOUBLE", [100, 80, 104])
    text = "SELECT sum(counter_diff(kwh, tolerance => $1)) FROM m"
    assert [db.postgres_query(text, [(0, each)])[1] for each in ("25", "12", "25")] == [[(4,)], [(104,)], [(4,)]]
    with pytest.raises(CallerError, match="not negative"):
        db.postgres_query(text, [(0, "-5")])


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("tolerance => -1", "not negative"),
        ("rollover => meter", "must be a number"),
        ("maximum => 1", "rollover => r"),
        ("tolerance => 1, tolerance => 2", "rollover => r"),
        ("tolerance => 1, time", "rollover => r"),
        ("strict => 0", "strict => false"),
        ("strict => true, strict => false", "at most once"),
    ],
)
@BOTH_PORTS
def test_invalid_options_are_refused(port, options, reason):
    with pytest.raises(CallerError, match=reason):
        getattr(meters("DOUBLE", [1]), port)(f"SELECT counter_diff(kwh, {options}) FROM m")
