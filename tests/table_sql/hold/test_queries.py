"""Examples of HOLD whose results were worked out by hand, and its errors."""

from datetime import date

import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.tables.scans.interface import RowScan
from tests.support.memory_tables import MemoryTables

HOUR = 3_600_000
DAYS = "HOLD(DATA => fans, SIZE => '1 day')"
LINES = "HOLD(DATA => fans, SIZE => '12 hours', LINEAR => kw)"
SECOND_DAY = "window_start = '1970-01-02'"
both_dialects = pytest.mark.parametrize("run", [MemoryTables.query, MemoryTables.postgres_query])


@pytest.fixture
def db():
    """A fan that draws 6 kW from 07:00 to 17:00 on the second day, and again from 07:00 on the third."""
    readings = {17: (0, 100), 31: (6, 114), 41: (0, 174), 55: (6, 14)}
    tables = MemoryTables()
    tables.create("fans", "fan STRING TAG, kw DOUBLE, kwh INT64", [(h * HOUR, "f", *v) for h, v in readings.items()])
    tables.create("jobs", "seconds INT32, ok BOOLEAN, due DATE, data BLOB", [(0, 5, True, date(2025, 1, 2), b"\xff")])
    tables.now = 84 * HOUR
    return tables


RESULTS = {
    f"SELECT avg(kw) FROM {DAYS} GROUP BY window_start ORDER BY window_start": [0, 2.5, 4.25, 6],
    f"SELECT sum(seconds) / 3600 FROM {DAYS} GROUP BY kw ORDER BY kw": [28, 39, 17],
    f"SELECT avg(kw) FROM {DAYS} WHERE fan = 'other'": [None],
    f"SELECT count(*) FROM {DAYS} WHERE window_start > now()": [0],
    f"SELECT avg(kwh) FROM {DAYS} WHERE {SECOND_DAY}": [(700 + 1140 + 7 * 174) / 24],
    f"SELECT avg(CASE WHEN kw > 0 THEN 2.4 ELSE 0 END) FROM {DAYS} WHERE {SECOND_DAY}": [1],
    f"SELECT avg(kw * seconds) / 3600 FROM {DAYS} WHERE {SECOND_DAY}": [20],
    f"SELECT avg(kw) OVER () FROM {DAYS} WHERE {SECOND_DAY}": [2.5] * 3,
    f"SELECT avg(kw) FROM {DAYS} WHERE {SECOND_DAY} GROUP BY ROLLUP (fan)": [2.5] * 2,
    f"WITH s AS (SELECT window_start, 2 * kw AS x FROM {DAYS}) SELECT avg(x) FROM s WHERE {SECOND_DAY}": [5],
    f"SELECT avg(h.kw) FROM {DAYS} h JOIN (VALUES ('f')) v(fan) USING (fan) WHERE {SECOND_DAY}": [2.5],
    f"SELECT avg(x) FROM (SELECT avg(kw) AS x FROM {DAYS} GROUP BY window_start) d": [12.75 / 4],
    f"SELECT avg(kw) FROM {DAYS} WHERE CAST(window_start AS DATE) = '1970-01-02'": [2.5],
    f"SELECT avg(kw) FROM {DAYS} WHERE window_start = (SELECT min(time) FROM fans) + INTERVAL '7 hours'": [2.5],
    f"SELECT sum(counter_diff(kwh)) FROM {DAYS} GROUP BY window_start ORDER BY window_start": [7, 74, 7, None],
    "SELECT avg(kw) FROM HOLD(fans) WHERE time >= now() - INTERVAL '30 hours'": [6 * 29 / 30],
    "SELECT kw FROM HOLD(fans) WHERE time = '1970-01-02 09:30'": [6],
    "SELECT kw FROM HOLD(fans, MAX_AGE => INTERVAL '2 hours') WHERE time = '1970-01-02 09:00'": [None],
    "SELECT sum(kw * seconds) / 3600 FROM HOLD(fans) WHERE time < '1970-01-02 08:00' OR time >= '1970-01-04'": [78],
    f"SELECT kw FROM {LINES} WHERE time IN ('1970-01-02 08:00', '1970-01-02 12:00') ORDER BY time": [5.4, 3],
    f"SELECT kw FROM {LINES} WHERE time = window_start ORDER BY time": [None, 3, 3, 3, 6, 6, 6],
    f"SELECT avg(kw) FROM {LINES} WHERE time = window_start": [27 / 6],
    f"SELECT kw_end - kw_start FROM {LINES} WHERE {SECOND_DAY} ORDER BY time": [3, -3],
    "SELECT sum(seconds * h_seconds) / 3600 FROM HOLD(jobs, PREFIX => 'h_')": [5 * 84],
    "SELECT avg(kw) FROM HOLD(fans, '1 day', ORIGIN => '2020-01-01 07:00') WHERE window_end = '1970-01-03 07:00'": [
        2.5
    ],
    f"SELECT sum(h.kw * h.seconds) / 3600 FROM {DAYS} h JOIN fans f USING (fan) WHERE {SECOND_DAY}": [4 * 60],
    "SELECT h.kw FROM fans f JOIN HOLD(fans) h ON h.time < f.time AND h.span_end >= f.time ORDER BY f.time": [0, 6, 0],
    f"SELECT h.seconds / 3600 FROM fans f ASOF JOIN {DAYS} h ON f.fan = h.fan AND f.time > h.time ORDER BY f.time": [
        17,
        7,
        10,
        7,
    ],
    f"SELECT avg(kw) FROM {DAYS} GROUP BY window_start ORDER BY window_start DESC LIMIT 2": [6, 4.25],
    f"SELECT kw - lag(kw) OVER (PARTITION BY fan ORDER BY time) FROM {DAYS} WHERE {SECOND_DAY} ORDER BY time": [
        None,
        6,
        -6,
    ],
    "SELECT kw FROM HOLD(fans) WHERE time = now()": [6],
    "SELECT h.seconds FROM jobs j LEFT JOIN HOLD(fans) h ON j.ok WHERE h.time >= now() - INTERVAL '1 hour'": [3600],
    "SELECT hold FROM (SELECT 1 AS hold) hold": [1],
}


@both_dialects
@pytest.mark.parametrize("text", RESULTS)
def test_result(db, run, text):
    for pushdown in (True, False):
        assert [value for (value,) in run(db, text, pushdown=pushdown)[1]] == pytest.approx(RESULTS[text], abs=1e-11)


NOON = "'1970-01-02 12:00'"
ENERGY = f"SELECT sum(kw * seconds) / 3600 FROM {DAYS} WHERE {SECOND_DAY} AND"
PEAK = "time >= window_start + INTERVAL '6 hours' AND time < window_start + INTERVAL '9 hours'"
CUT = {
    f"{ENERGY} {PEAK}": [12],
    f"{ENERGY} time - window_start BETWEEN INTERVAL '6 hours' AND INTERVAL '08:59:59.999'": [12],
    f"{ENERGY} INTERVAL '2 days' < now() - time": [30],
    f"{ENERGY} time >= window_end - INTERVAL '8 hours'": [6],
    f"{ENERGY} time < date_trunc('day', time) + INTERVAL '9 hours'": [12],
    f"{ENERGY} time NOT BETWEEN '1970-01-02 08:00' AND '1970-01-02 09:59:59.999'": [48],
    f"SELECT sum(kw * seconds) FILTER (WHERE {PEAK}) / 3600 FROM {DAYS} GROUP BY window_start ORDER BY 1": [
        12,
        12,
        18,
        None,
    ],
    f"SELECT sum(counter_diff(kwh)) FROM {DAYS} WHERE {SECOND_DAY} AND {PEAK}": [1 + 12],
    f"SELECT sum(seconds) FILTER (WHERE time >= {NOON}) / 3600 FROM {DAYS}": [48],
    f"SELECT sum(seconds) / 3600 FROM {DAYS} WHERE time < {NOON} OR fan = 'g'": [36],
    f"SELECT kw FROM {DAYS} WHERE time = window_start + INTERVAL '12 hours' ORDER BY time": [None, 6, 6, 6],
    f"SELECT kw FROM {LINES} WHERE {SECOND_DAY} AND time = window_start + INTERVAL '8 hours'": [5.4],
    "SELECT sum(seconds) / 3600 FROM HOLD(fans, '1 month') WHERE time >= window_end - INTERVAL '1 month -2 days'": [36],
    f"SELECT avg(kw) FROM (SELECT DISTINCT time, fan, kw FROM {DAYS} WHERE {SECOND_DAY}) s": [2.5],
    f"SELECT avg(x) FROM (SELECT time, max(kw) AS x FROM {DAYS} WHERE {SECOND_DAY} GROUP BY time, fan) s": [2.5],
    # These comparisons add no rows.
    f"SELECT time > window_start FROM {DAYS} WHERE {SECOND_DAY} ORDER BY time": [False, True, True],
    f"SELECT seconds / 3600 FROM {DAYS} WHERE {SECOND_DAY} AND time <= window_start + INTERVAL '12 hours' "
    "AND span_end > window_start + INTERVAL '12 hours'": [10],
}


@both_dialects
@pytest.mark.parametrize("text", CUT)
def test_result_without_a_warning(db, run, text):
    for pushdown in (True, False):
        assert [value for (value,) in run(db, text, pushdown=pushdown)[1]] == pytest.approx(CUT[text], abs=1e-11)
        assert not db.warnings


@both_dialects
@pytest.mark.parametrize(("precision", "per_ms"), [("ms", 1), ("us", 10**3), ("ns", 10**6)])
def test_a_cached_plan_cuts_at_each_bound(db, run, precision, per_ms):
    db.now *= per_ms
    for row in db.rows["fans"]:
        row["time"] *= per_ms
    for hour in (8, 9, 12):
        for bound in (f"window_start + INTERVAL '{hour} hours'", f"'1970-01-02 {hour:02}:00'"):
            text = f"{ENERGY} NOT time >= {bound}"
            assert run(db, text, precision=precision)[1] == [(6 * (hour - 7),)]


ERRORS = {
    "SELECT * FROM HOLD(jobs)": "adds a column 'seconds'.* PREFIX",
    "SELECT * FROM HOLD(SIZE => '1 day')": "needs the argument DATA",
    "SELECT * FROM HOLD((SELECT * FROM fans))": "must be a table",
    "SELECT * FROM HOLD(HOLD(fans))": "must be a table",
    "SELECT * FROM HOLD(fans PARTITION BY fan)": "neither PARTITION BY",
    "SELECT * FROM HOLD(fans, '0 days')": "must not be 0",
    "SELECT * FROM HOLD(fans, '11 years')": "at most 10 years",
    "SELECT * FROM HOLD(fans, '1 millisecond')": "more than 10,000,000 windows",
    "SELECT * FROM HOLD(fans, MAX_AGE => '1 month')": "positive duration",
    "SELECT * FROM HOLD(fans, MAX_AGE => 3)": "positive duration",
    "SELECT * FROM HOLD(fans, LINEAR => fan)": "numeric fields",
    "SELECT * FROM HOLD(fans, TIMEZONE => 'UTC')": "needs a SIZE",
    "SELECT time_weighted_avg(kw) FROM HOLD(fans)": r"use avg\(x\)",
    "SELECT sum(counter_diff(kwh + 1)) FROM HOLD(fans)": "takes a field",
    "SELECT sum(counter_diff(kwh)) FROM HOLD(fans, MAX_AGE => '12 hours')": "more than MAX_AGE apart",
    "SELECT avg(kw) FROM (SELECT kw FROM HOLD(fans) UNION ALL SELECT 1) u": "select seconds too",
}


@both_dialects
@pytest.mark.parametrize("text", ERRORS)
def test_error(db, run, text):
    with pytest.raises(CallerError, match=ERRORS[text]):
        run(db, text)


CHANGES = "(SELECT *, lag(kw) OVER (ORDER BY time) AS earlier FROM HOLD(fans)) c"
LOOKUP = "fans f JOIN HOLD(fans) h ON h.time < f.time AND h.span_end >= f.time"
REFUSED = {
    f"SELECT sum(kw) FROM {DAYS}": "even samples",
    f"SELECT stddev(x) FROM (SELECT kw AS x FROM {DAYS}) s": "even samples",
    f"SELECT avg(kw) FROM {DAYS} GROUP BY date_trunc('day', time - INTERVAL '6 hours')": "choose a SIZE",
    "SELECT avg(kw) FROM HOLD(fans) GROUP BY date_trunc('day', time)": "choose a SIZE",
    f"SELECT avg(kw) FROM {DAYS} WHERE extract(hour FROM time) = 17": "choose a SIZE",
    f"SELECT sum(seconds * f.kw) FROM {DAYS} h ASOF JOIN fans f ON h.time >= f.time": "cannot cut",
    f"SELECT sum(seconds) FROM {DAYS} h WHERE EXISTS (SELECT 1 FROM fans f WHERE h.time > f.time)": "cannot cut",
    f"SELECT sum(seconds) FROM {CHANGES} WHERE time >= {NOON}": "cannot cut",
    f"SELECT sum(seconds) FROM {DAYS} WHERE span_end <= {NOON}": "cannot cut",
    "SELECT avg(kw) FROM HOLD(fans) WHERE time > (SELECT min(time) FROM jobs)": "cannot cut",
    f"SELECT avg(h.kw) FROM {LOOKUP}": "cannot cut",
}
WARNINGS = {
    f"SELECT sum(kw) FILTER (WHERE time = window_start) FROM {DAYS}": "each span of HOLD once",
    f"SELECT sum(kw) FROM {DAYS} WHERE span_end = window_end": "each span of HOLD once",
    f"SELECT sum(CASE WHEN kw > 0 THEN 1 END) FROM {DAYS}": "each span of HOLD once",
    f"SELECT sum(span_end - time) FROM {DAYS} WHERE extract(hour FROM time) = 17": "in which it starts",
    f"SELECT count(kw) FROM {DAYS}": "each span of HOLD once",
    f"WITH s AS MATERIALIZED (SELECT * FROM {DAYS}) SELECT count(*) FROM s UNION SELECT 1 FROM s": "of HOLD once",
    f"SELECT sum(kw) OVER (ORDER BY time) FROM {DAYS}": "each span of HOLD once",
    f"SELECT sum(kw * seconds) OVER (ORDER BY time), avg(kw) OVER (), max(kw) OVER () FROM {DAYS}": None,
    f"SELECT count(*) FROM {CHANGES} WHERE kw > earlier": None,
    f"SELECT sum(CASE WHEN kw <> earlier THEN 1 ELSE 0 END) OVER (ORDER BY time) FROM {CHANGES}": None,
    f"SELECT count(*), max(s) FROM (SELECT sum(seconds) AS s FROM {DAYS} GROUP BY window_start) d": None,
    f"SELECT max(seconds) FROM {DAYS} WHERE {SECOND_DAY}": "not that of a state",
    f"SELECT avg(counter_diff(kwh)) FROM {DAYS}": "not that of a state",
    f"SELECT max(counter_diff(kwh) / seconds), max(span_end), count(DISTINCT fan), last(kw, time) FROM {DAYS}": None,
    f"SELECT kw FROM {DAYS} WHERE time IN (SELECT time FROM fans)": "only at constant times",
    f"SELECT h.kw FROM {DAYS} h JOIN fans USING (time)": "only at constant times",
    f"SELECT time FROM {DAYS} INTERSECT SELECT time FROM fans": "only at constant times",
    f"SELECT max(kw) FROM {DAYS} WHERE span_end <= {NOON}": "only at constant times",
    f"SELECT max(h.kw) FROM {DAYS} h, fans f WHERE least(span_end, f.time) - h.time <= INTERVAL '0'": "as a whole",
    f"SELECT kw FROM {DAYS} WHERE time > window_start": "only at constant times",
    f"SELECT * FROM (SELECT * FROM {DAYS} ORDER BY time LIMIT 3) s WHERE time > {NOON}": "only at constant times",
    f"SELECT h.kw FROM fans f JOIN {LINES} h ON h.time <= f.time AND h.span_end > f.time": "only at constant times",
    f"SELECT sum(extract(epoch FROM span_end - h.time)) FROM {LOOKUP}": "only at constant times",
    f"SELECT avg(kw) FROM (SELECT time, max(kw) AS kw FROM {DAYS} GROUP BY 1) s": "each span of HOLD once",
    f"SELECT sum(kw) FROM (SELECT DISTINCT time, fan, kw FROM {DAYS}) s": "each span of HOLD once",
    f"SELECT sum(e) FROM (SELECT time, sum(kw * seconds) AS e FROM {DAYS} GROUP BY 1) s": None,
    f"SELECT avg(kw) FROM (SELECT DISTINCT time, kw FROM {DAYS} WHERE time = window_start) s": None,
    f"SELECT time_weighted_avg(kw) FROM (SELECT DISTINCT time, fan, kw FROM {DAYS} WHERE time = window_start) s": None,
    f"SELECT fan FROM {DAYS} GROUP BY fan HAVING max(time) > {NOON} AND min(span_end) < now()": None,
    f"SELECT avg(kw), max(kw) FILTER (WHERE span_end = window_end) FROM {DAYS} GROUP BY window_start": None,
    f"SELECT kw FROM {DAYS} WHERE span_end = window_end AND span_end - time > INTERVAL '1 hour'": None,
    f"SELECT kw FROM {DAYS} h WHERE NOT EXISTS (SELECT 1 FROM jobs WHERE due = CAST(h.time AS DATE))": None,
    "SELECT 1 FROM fans f WHERE NOT EXISTS (SELECT 1 FROM HOLD(fans) WHERE time <= f.time AND span_end > f.time)": None,
    f"SELECT kw FROM (SELECT *, lag(span_end) OVER (ORDER BY time) AS e FROM {DAYS}) s WHERE e < time": None,
    f"SELECT sum(h.kw * extract(epoch FROM least(span_end, f.time) - h.time)) FROM {LOOKUP}": None,
    f"SELECT max(CASE WHEN span_end > f.time THEN f.time ELSE span_end END) FROM {LOOKUP}": None,
    f"SELECT avg(kw) FROM {LINES} GROUP BY date_trunc('day', time - INTERVAL '12 hours')": None,
    f"SELECT count(*), sum(f.kwh * h.kw) FROM {LOOKUP}": None,
    f"SELECT sum(seconds) FROM (SELECT * FROM {DAYS}) s WHERE time BETWEEN {NOON} AND now()": None,
    f"SELECT max(kw) FILTER (WHERE time = window_start) FROM {DAYS}": None,
    f"SELECT sum(a.kw * a.seconds) FROM {DAYS} a JOIN {DAYS} b USING (window_start)": "do not overlap",
    f"SELECT sum(kw * seconds) FROM {DAYS} WHERE time = window_start": "is an instant",
    f"SELECT counter_diff(kwh) FROM {DAYS} WHERE time = window_start": "is an instant",
    f"SELECT avg(kw), count(*) FROM {DAYS} WHERE time = window_start": None,
    f"SELECT max(kw) FROM (SELECT * FROM {LINES}) s": "x_start and x_end",
    f"SELECT max(kw_end), max(kwh) FROM (SELECT * FROM {LINES}) s": None,
    f"SELECT max(kw) FROM {LINES}": None,
    "SELECT sum(counter_diff(kwh, strict => false)) FROM HOLD(fans, MAX_AGE => '12 hours')": None,
    "SELECT avg(kw) FROM HOLD(fans)": "until now",
    "SELECT avg(kw) FROM HOLD(fans, MAX_AGE => '12 hours')": None,
    f"SELECT avg(kw) FROM {DAYS} WHERE extract(hour FROM window_start) < 12": "smaller SIZE",
    "SELECT avg(kw) FROM HOLD(fans, '1 week') GROUP BY date_trunc('month', window_start)": "smaller SIZE",
    f"SELECT avg(kw) FROM {LINES} WHERE extract(hour FROM window_start) = 12": None,
    f"SELECT avg(kw) FROM {DAYS} WHERE extract(isodow FROM window_start) < 6": None,
    f"SELECT sum(kw * seconds) / sum(seconds) FROM {DAYS} WHERE {SECOND_DAY}": "unknown as 0",
    f"SELECT sum(counter_diff(kw)) FROM {DAYS}": None,
    f"SELECT sum(counter_diff(kw, tolerance => kw / 10)) FROM {DAYS}": None,
    f"SELECT sum(kw * seconds) / sum(seconds) FROM {DAYS} WHERE kw IS NOT NULL AND {SECOND_DAY}": None,
    f"SELECT stddev(kw) FROM {DAYS} WHERE time = window_start": None,
    f"SELECT avg(kw), max(kw), sum(counter_diff(kwh)) FROM {DAYS} GROUP BY date_trunc('month', time)": None,
}


@both_dialects
@pytest.mark.parametrize("text", WARNINGS)
def test_warning(db, run, text):
    run(db, text)
    assert len(db.warnings) == bool(WARNINGS[text])
    assert all(WARNINGS[text] in warning for warning in db.warnings)


@both_dialects
@pytest.mark.parametrize("text", REFUSED)
def test_a_total_with_wrong_weights_is_refused(db, run, text):
    with pytest.raises(CallerError, match=REFUSED[text]):
        run(db, text)


def test_a_mean_skips_unknown_time(db):
    assert db.query(f"SELECT avg(kw) FROM HOLD(fans, 1d, 2h) WHERE {SECOND_DAY}")[1] == [(3,)]


def test_values_of_all_types_last(db):
    _, rows = db.query("SELECT ok, due, data FROM HOLD(jobs, 1d, 2d, PREFIX => 'h_') ORDER BY time")
    assert rows == [(True, 20250102, b"\xff")] * 2 + [(None, None, None)] * 2


def test_a_cached_plan_and_a_saved_query_follow_the_clock(db):
    db.create_view("spans", f"SELECT * FROM {DAYS}")
    for hours in (60, 61, 100):
        db.now = hours * HOUR
        assert db.query("SELECT avg(kw) FROM spans")[1] == [(pytest.approx(6 * (hours - 45) / (hours - 17)),)]


def test_parameters_give_the_arguments_and_the_range(db):
    text = "SELECT sum(kw * seconds) / 3600 FROM HOLD(fans, $1, $2) WHERE window_start = $3"
    for age, day, kwh in (("1 day", 2, 60), ("1 day", 3, 102), ("2 days", 4, 72), ("1 hour", 3, 6)):
        assert db.postgres_query(text, [(0, "1 day"), (0, age), (0, f"1970-01-0{day}")])[1] == [(kwh,)]


@pytest.mark.parametrize(("precision", "per_ms"), [("us", 10**3), ("ns", 10**6)])
def test_other_precisions(db, precision, per_ms):
    db.now *= per_ms
    for row in db.rows["fans"]:
        row["time"] *= per_ms
    text = "SELECT sum(kw * seconds) / 3600 FROM HOLD(fans, 1d, 9h, TIMEZONE => 'Europe/Berlin')"
    assert db.query(text, precision=precision)[1] == [(108,)]


@both_dialects
def test_only_the_rows_of_the_selected_windows_are_read(db, run):
    run(db, f"SELECT avg(kw) FROM {DAYS} WHERE {SECOND_DAY}")
    assert [(each.low, each.high) for each in db.requests if isinstance(each, RowScan)] == [(24 * HOUR, 48 * HOUR - 1)]


@both_dialects
def test_gap_filling_uses_prev_in_a_range_without_rows(db, run):
    text = (
        "SELECT locf(last(kw, time), prev => (SELECT last(kw, time) FROM fans WHERE time < '1970-01-02 09:00')) "
        "FROM fans WHERE time >= '1970-01-02 09:00' AND time < '1970-01-02 11:00' "
        "GROUP BY time_bucket_gapfill('1 hour', time)"
    )
    assert run(db, text)[1] == [(6,), (6,)]
