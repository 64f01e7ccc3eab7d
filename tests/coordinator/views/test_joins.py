"""Views that join reference tables and other measured tables, or compare neighbors, follow a change on any side."""

from typing import Any

import pytest

from iotdb_cluster.common.errors import OutcomeUnknown
from iotdb_cluster.coordinator.views import reference_copies
from iotdb_cluster.coordinator.views.reads import RollupReads
from iotdb_cluster.coordinator.views.reference_copies import ReferenceCopy
from tests.coordinator.views.support import (
    DAY,
    HOUR,
    create_meters,
    insert,
    refreshed,
    refuses,
    start_of_next_hour,
    status,
)
from tests.coordinator.views.test_groups import slow_down
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

ASOF = "ASOF LEFT JOIN terms t ON m.meter = t.meter AND m.time >= t.since"
DAYS = "SELECT date_bin(1d, m.time) AS time"
REVENUE = f"{DAYS}, m.meter, t.owner, sum(kw * price) AS amount FROM meters m {ASOF} GROUP BY 1, 2, 3"
LOAD = f"{DAYS}, meter, max(kw / rated) AS load FROM meters m LEFT JOIN models USING (meter) GROUP BY 1, 2"
HOURS = "SELECT date_bin(1h, m.time) AS time, m.meter, max(kw / wm2) AS ratio FROM meters m {} GROUP BY 1, 2"
BY_WINDOW = "LEFT JOIN sun s ON s.meter = m.meter AND s.time = date_bin(1h, m.time)"
MINUTE = HOUR // 60


@pytest.fixture
def sql(sql: SqlSession) -> SqlSession:
    sql("CREATE REFERENCE TABLE terms (since TIME, meter TAG, owner STRING, price DOUBLE, remark STRING)")
    sql("CREATE REFERENCE TABLE models (meter TAG, maker STRING, rated DOUBLE)")
    sql("CREATE TABLE sun (meter TAG, mast ATTRIBUTE, wm2 DOUBLE)")
    return sql


def create(sql: SqlSession, query: str) -> list[tuple[Any, ...]]:
    sql(f"CREATE MATERIALIZED VIEW v AS {query}")
    return refreshed(sql, "v")


def computed(queries: list[tuple[int, int]]) -> int:
    count = sum(rows for _, rows in queries)
    queries.clear()
    return count


def test_backdated_price_recomputes_only_the_days_that_it_changes(sql: SqlSession, monkeypatch: pytest.MonkeyPatch):
    insert(sql, [(day * DAY, meter, 10) for day in range(1, 7) for meter in "ab"])
    terms = f"(0, 'a', 'seller', 8), ({3 * DAY}, 'a', 'buyer', NULL), ({5 * DAY}, 'a', NULL, 6), (0, 'b', 'other', 1)"
    sql(f"INSERT INTO terms (since, meter, owner, price) VALUES {terms}")

    def of_a() -> list[tuple[Any, ...]]:
        return [row[2:] for row in refreshed(sql, "v") if row[1] == "a"]

    create(sql, REVENUE)
    assert of_a() == [("seller", 80)] * 2 + [("buyer", 80)] * 2 + [("buyer", 60)] * 2
    queries = slow_down(monkeypatch, 0)
    sql(f"INSERT INTO terms (since, meter, price) VALUES ({2 * DAY}, 'a', 10)")
    assert of_a() == [("seller", 80), ("seller", 100)] + [("buyer", 100)] * 2 + [("buyer", 60)] * 2
    assert computed(queries) == 3

    sql(f"INSERT INTO terms (since, meter, owner, price) VALUES {terms}")
    sql(f"INSERT INTO terms (since, meter, price, remark) VALUES ({DAY}, 'b', 1, 'confirmed')")
    refreshed(sql, "v")
    assert computed(queries) == 0

    sql(f"DELETE FROM terms WHERE meter = 'a' AND since = {3 * DAY}")
    assert of_a() == [("seller", 80)] + [("seller", 100)] * 3 + [("seller", 60)] * 2
    assert computed(queries) == 4


def test_corrected_register_applies_to_all_times_of_its_key(sql: SqlSession, monkeypatch: pytest.MonkeyPatch):
    insert(sql, [(day * DAY, meter, 10) for day in (-1, 1) for meter in "abc"])
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20), ('b', 40), ('c', 10)")
    assert [row[2] for row in create(sql, LOAD)] == [0.5, 0.25, 1] * 2
    queries = slow_down(monkeypatch, 0)
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20), ('b', 100), ('c', 10)")
    assert [row[2] for row in refreshed(sql, "v")] == [0.5, 0.1, 1] * 2
    assert computed(queries) == 2


def test_table_two_joins_away_reaches_only_the_devices_that_use_its_key(trial: Trial, sql: SqlSession, monkeypatch):
    now = start_of_next_hour(trial)
    insert(sql, [(now - day * DAY, meter, 10) for day in (0, 8, 20) for meter in "ab"])
    sql("CREATE REFERENCE TABLE makers (maker TAG, rated DOUBLE)")
    sql("INSERT INTO models (meter, maker) VALUES ('a', 'x'), ('b', 'y')")
    sql("INSERT INTO makers VALUES ('x', 20), ('y', 40)")
    query = LOAD.replace("kw / rated", "kw / k.rated").replace("GROUP", "JOIN makers k USING (maker) GROUP")
    create(sql, query)
    queries = slow_down(monkeypatch, 0)
    sql("INSERT INTO makers VALUES ('y', 100)")
    assert [row[2] for row in refreshed(sql, "v")] == [0.5, 0.1] * 3
    assert computed(queries) == 3

    sql(f"ALTER TABLE meters SET PROPERTIES TTL={10 * DAY}")
    refreshed(sql, "v")
    sql("INSERT INTO makers VALUES ('z', 1)")
    refreshed(sql, "v")
    assert status(sql)["state"] == "CURRENT"
    sql("INSERT INTO makers VALUES ('x', 10)")
    assert [row[2] for row in refreshed(sql, "v")] == [0.5, 0.1, 1, 0.1, 1, 0.1]
    assert "changes of a joined table" in status(sql)["last_error"]


def test_correction_of_one_device_reaches_its_neighbors(sql: SqlSession, monkeypatch: pytest.MonkeyPatch):
    rows = [(0, "a", "x", 900), (0, "b", "x", 800), (0, "c", "x", 300), (0, "d", "y", 1)]
    sql(f"INSERT INTO meters (time, meter, model, kw) VALUES {', '.join(map(repr, rows))}")
    usual = "median(avg(kw)) OVER (PARTITION BY date_bin(1h, time), model) AS usual"
    rows = create(sql, f"SELECT date_bin(1h, time) AS time, meter, model, {usual} FROM meters GROUP BY 1, 2, 3")
    assert [row[3] for row in rows] == [800, 800, 800, 1]
    queries = slow_down(monkeypatch, 0)
    insert(sql, [(0, "b", 200)])
    assert [row[3] for row in refreshed(sql, "v")] == [300, 300, 300, 1]
    assert computed(queries) == 3
    sql("UPDATE meters SET model = 'y' WHERE meter = 'c'")
    assert [row[3] for row in refreshed(sql, "v")] == [550, 550, 150.5, 150.5]


def test_refresh_waits_for_a_joined_view(sql: SqlSession):
    insert(sql, [(10 * MINUTE, "a", 80)])
    sql("CREATE MATERIALIZED VIEW mean AS SELECT date_bin(1d, time), meter, avg(wm2) AS wm2 FROM sun GROUP BY 1, 2")
    by_day = "LEFT JOIN mean s ON s.meter = m.meter AND s.time = date_bin(1d, m.time)"
    assert create(sql, HOURS.format(by_day)) == [(0, "a", None)]
    sql(f"INSERT INTO sun (time, meter, wm2) VALUES ({5 * HOUR}, 'a', 700), ({9 * HOUR}, 'a', 900)")
    insert(sql, [(20 * HOUR, "a", 40)])
    assert refreshed(sql, "v") == [(0, "a", 0.1), (20 * HOUR, "a", 0.05)]
    cycle = "SELECT date_bin(1d, s.time) AS time, s.meter, avg(ratio) AS wm2 FROM sun s JOIN v USING (meter, time)"
    refuses(sql, f"CREATE MATERIALIZED VIEW w AS {cycle.replace('sun', 'mean')} GROUP BY 1, 2", "other windows")
    refuses(sql, f"CREATE OR REPLACE MATERIALIZED VIEW mean AS {cycle} GROUP BY 1, 2", "computed from itself")


def test_row_within_the_tolerance_reaches_the_next_window(sql: SqlSession):
    insert(sql, [(HOUR + 5 * MINUTE, "a", 80), (HOUR + 6 * MINUTE, "a", 800)])
    assert create(sql, HOURS.format("ASOF (TOLERANCE 10m) JOIN sun s ON s.meter = m.meter AND m.time >= s.time")) == []
    sql(f"INSERT INTO sun (time, meter, wm2) VALUES ({55 * MINUTE}, 'a', 40)")
    assert refreshed(sql, "v") == [(HOUR, "a", 2)]


def test_attribute_of_a_joined_table_is_followed(sql: SqlSession):
    insert(sql, [(0, "a", 80)])
    sql("INSERT INTO sun VALUES (0, 'a', 'north', 40)")
    assert create(sql, HOURS.format(BY_WINDOW).replace("max(kw / wm2)", "max(mast)")) == [(0, "a", "north")]
    sql("UPDATE sun SET mast = 'south'")
    assert refreshed(sql, "v") == [(0, "a", "south")]


@pytest.mark.parametrize("copy_bytes", [0, 10_000])
def test_fact_that_changes_during_a_slice_and_returns_is_not_kept(sql: SqlSession, monkeypatch, copy_bytes: int):
    computed_rows = RollupReads.computed_rows

    async def read_other_fact(reads: RollupReads, *arguments: Any) -> Any:
        monkeypatch.setattr(RollupReads, "computed_rows", computed_rows)
        await sql.rows("INSERT INTO models (meter, rated) VALUES ('a', 1)")
        rows = await reads.computed_rows(*arguments)
        await sql.rows("INSERT INTO models (meter, rated) VALUES ('a', 20)")
        return rows

    monkeypatch.setattr(reference_copies, "COPY_BYTES_MAX", copy_bytes)
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20)")
    create(sql, LOAD)
    monkeypatch.setattr(RollupReads, "computed_rows", read_other_fact)
    insert(sql, [(0, "a", 10)])
    assert refreshed(sql, "v") == [(0, "a", 0.5 if copy_bytes else 10)]
    assert refreshed(sql, "v") == [(0, "a", 0.5)]


def test_fact_that_arrives_between_a_claim_and_the_copy_is_not_missed(sql: SqlSession, monkeypatch):
    async def load_later_fact(copy: ReferenceCopy) -> None:
        monkeypatch.undo()
        await sql.rows("INSERT INTO models (meter, rated) VALUES ('a', 40)")
        await copy.load()

    insert(sql, [(0, "a", 10)])
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20)")
    create(sql, LOAD)
    monkeypatch.setattr(ReferenceCopy, "load", load_later_fact)
    sql(f"ALTER TABLE v SET PROPERTIES TTL={100_000 * DAY}")  # another binding begins without a copy
    refreshed(sql, "v")
    assert refreshed(sql, "v") == [(0, "a", 0.25)]


def test_fact_outlasts_a_failed_refresh(sql: SqlSession, monkeypatch: pytest.MonkeyPatch):
    async def fail(*_: Any) -> None:
        monkeypatch.undo()
        raise OutcomeUnknown("no leader")

    insert(sql, [(0, "a", 10)])
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20)")
    create(sql, LOAD)
    monkeypatch.setattr(RollupReads, "computed_rows", fail)
    sql("INSERT INTO models (meter, rated) VALUES ('a', 40)")
    assert refreshed(sql, "v") == [(0, "a", 0.25)]


def test_window_freezes_with_the_rows_of_any_source(trial: Trial, sql: SqlSession):
    old = start_of_next_hour(trial) - 5 * HOUR
    insert(sql, [(old, "a", 80)])
    sql(f"INSERT INTO sun (time, meter, wm2) VALUES ({old}, 'a', 40)")
    assert create(sql, HOURS.format(BY_WINDOW)) == [(old, "a", 2)]
    refuses(sql, f"ALTER TABLE sun SET PROPERTIES TTL={HOUR}", "would freeze before they are complete")
    sql(f"ALTER TABLE sun SET PROPERTIES TTL={3 * HOUR}")
    insert(sql, [(old + 1, "a", 400)])
    assert refreshed(sql, "v") == [(old, "a", 2)]
    assert status(sql)["state"] == "INCOMPLETE"


def test_window_freezes_with_the_earlier_rows_that_it_joins(trial: Trial, sql: SqlSession):
    old = start_of_next_hour(trial) - 5 * HOUR
    insert(sql, [(old, "a", 80)])
    sql(f"INSERT INTO sun (time, meter, wm2) VALUES ({old - 50 * MINUTE}, 'a', 40)")
    query = HOURS.format("ASOF (TOLERANCE 1h) JOIN sun s ON s.meter = m.meter AND m.time >= s.time")
    assert create(sql, query) == [(old, "a", 2)]
    sql(f"ALTER TABLE sun SET PROPERTIES TTL={6 * HOUR}")  # hides the joined row, but not the start of the window
    insert(sql, [(old + 1, "a", 400)])
    assert refreshed(sql, "v") == [(old, "a", 2)]


def test_erased_rows_of_a_joined_table_are_never_taken_for_missing_ones():
    with Trial(1, nodes=1, replication=1, partition_interval_ms=HOUR, ttl_grace_ms=0) as trial:
        sql, now = create_meters(trial), start_of_next_hour(trial)
        times = [now - hours * HOUR for hours in (9, 8, 2)]
        readings = f"INSERT INTO sun (time, meter, wm2) VALUES {', '.join(f"({time}, 'a', 4)" for time in times)}"
        sql("CREATE TABLE sun (meter TAG, wm2 DOUBLE)")
        sql(readings)
        insert(sql, [(time, "a", 80) for time in times])
        query = HOURS.format(BY_WINDOW).replace("kw / wm2", "kw * coalesce(wm2, 0)")
        rows = create(sql, query)
        sql(f"ALTER TABLE sun SET PROPERTIES TTL={3 * HOUR}")
        sql("FLUSH")
        trial.until(lambda: trial.state().tables.get("plant", "v").derivation.expired.latest > times[1], 600_000)
        trial.simulation.run_until(60_000)
        sql("ALTER TABLE sun SET PROPERTIES TTL='INF'")
        assert sql("SELECT count(*) FROM sun") == [(1,)]

        assert "Skipped" in sql.message("REFRESH MATERIALIZED VIEW v WHERE time >= 0")
        assert refreshed(sql, "v") == rows
        sql(readings.replace("4)", "5)"))
        sql("REFRESH MATERIALIZED VIEW v WHERE time >= 0")
        assert [row[2] for row in refreshed(sql, "v")] == [400] * 3


@pytest.mark.parametrize("query", [REVENUE, REVENUE.replace("m.meter, t.owner", "'all' AS site, t.owner")])
def test_fact_in_a_frozen_window_is_a_gap_unless_it_changes_nothing(trial: Trial, sql: SqlSession, query: str):
    now = start_of_next_hour(trial)
    insert(sql, [(now - day * DAY, "a", 10) for day in (0, 8, 20)])
    sql("INSERT INTO terms (since, meter, owner, price) VALUES (0, 'a', 'seller', 8)")
    create(sql, query)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={10 * DAY}")
    insert(sql, [(now, "new", 1)])
    refreshed(sql, "v")
    sql("INSERT INTO terms (since, meter, owner, price) VALUES (0, 'a', 'seller', 8), (0, 'new', 'buyer', 1)")
    sql(f"INSERT INTO terms (since, meter, price) VALUES ({now - 9 * DAY}, 'a', 7)")
    refreshed(sql, "v")
    assert status(sql)["state"] == "CURRENT"

    sql(f"INSERT INTO terms (since, meter, price) VALUES ({now - 25 * DAY}, 'a', 5)")
    assert [row[3] for row in refreshed(sql, "v") if row[2] == "seller"] == [80, 70, 70]
    assert status(sql)["state"] == "INCOMPLETE"


def test_forgotten_key_of_an_inner_join_is_a_gap(trial: Trial, sql: SqlSession):
    now = start_of_next_hour(trial)
    insert(sql, [(now - day * DAY, meter, 10) for day in (0, 8, 20) for meter in "ab"])
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20)")
    create(sql, LOAD.replace("LEFT ", ""))
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={10 * DAY}")
    sql("INSERT INTO models (meter, rated) VALUES ('b', 20)")
    assert [row[1] for row in refreshed(sql, "v")] == list("aabab")
    assert status(sql)["state"] == "INCOMPLETE"


@pytest.mark.parametrize("query", [REVENUE.replace("LEFT ", ""), REVENUE.replace("GROUP", "WHERE price > 0 GROUP")])
@pytest.mark.parametrize(("ages", "state"), [((0, 8, 15, 20), "INCOMPLETE"), ((0, 8), "CURRENT")])
def test_fact_before_the_first_row_of_the_view_is_a_gap(
    trial: Trial, sql: SqlSession, query: str, ages: tuple[int, ...], state: str
):
    now = start_of_next_hour(trial)
    insert(sql, [(now - age * DAY, "a", 10) for age in ages])
    sql(f"INSERT INTO terms (since, meter, price) VALUES ({now - 17 * DAY}, 'a', 8)")
    create(sql, query)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={10 * DAY}")
    sql("INSERT INTO terms (since, meter, price) VALUES (0, 'a', 8)")
    refreshed(sql, "v")
    assert status(sql)["state"] == state


def test_fact_between_a_claim_and_the_first_copy_is_a_gap(
    trial: Trial, sql: SqlSession, monkeypatch: pytest.MonkeyPatch
):
    async def load_later(copy: ReferenceCopy) -> None:
        monkeypatch.undo()
        await sql.rows("INSERT INTO models (meter, rated) VALUES ('a', 40)")
        await copy.load()

    insert(sql, [(start_of_next_hour(trial) - age * DAY, "a", 10) for age in (0, 20)])
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20)")
    create(sql, LOAD)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={10 * DAY}")
    monkeypatch.setattr(ReferenceCopy, "load", load_later)
    trial.restart_all()
    refreshed(sql, "v")
    assert [row[2] for row in refreshed(sql, "v")] == [0.5, 0.25]
    assert status(sql)["state"] == "INCOMPLETE"


def test_undo_keeps_the_gap_of_another_fact(trial: Trial, sql: SqlSession):
    insert(sql, [(start_of_next_hour(trial) - age * DAY, "a", 10) for age in (0, 20)])
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20), ('b', 20)")
    create(sql, LOAD)
    sql(f"ALTER TABLE meters SET PROPERTIES TTL={10 * DAY}")
    sql("DELETE FROM models WHERE meter = 'b'")
    sql("INSERT INTO models (meter, rated) VALUES ('a', 40)")
    sql("UNDO 1")
    assert [row[2] for row in refreshed(sql, "v")] == [0.5, 0.25]
    assert status(sql)["state"] == "INCOMPLETE"


def test_joined_table_is_bound_by_id_and_a_drop_stops_the_view(sql: SqlSession):
    insert(sql, [(0, "a", 10)])
    sql("INSERT INTO models (meter, rated) VALUES ('a', 20)")
    create(sql, LOAD)
    sql("ALTER TABLE models RENAME TO register")
    sql("ALTER TABLE register RENAME COLUMN rated TO nominal")
    sql("CREATE REFERENCE TABLE models (meter TAG, rated DOUBLE)")
    sql("INSERT INTO register (meter, nominal) VALUES ('a', 40)")
    assert refreshed(sql, "v") == [(0, "a", 0.25)]
    assert status(sql)["source"] == "plant.meters, plant.register"

    for number, drop in enumerate(["ALTER TABLE register DROP COLUMN nominal", "DROP TABLE register"], 1):
        sql(drop)
        refuses(sql, "REFRESH MATERIALIZED VIEW v", "the table that it joins as 'models' was dropped.*run UNDO")
        assert "has stopped" in "".join(sql.query_warnings("SELECT * FROM v"))
        sql(f"UNDO {number}")
        assert refreshed(sql, "v") == [(0, "a", 0.25)]
        assert not sql.query_warnings("SELECT * FROM v")


@pytest.mark.parametrize(
    ("query", "change"), [(LOAD, "models ADD COLUMN since TIME"), (REVENUE, "terms ADD COLUMN part TAG")]
)
def test_new_key_or_time_of_a_joined_table_stops_the_view(sql: SqlSession, query: str, change: str):
    create(sql, query)
    sql(f"ALTER TABLE {change}")
    refuses(sql, "REFRESH MATERIALIZED VIEW v", "no longer suits its sources.*CREATE OR REPLACE")


def test_wider_type_of_a_joined_field_widens_the_view(sql: SqlSession):
    insert(sql, [(0, "a", 10)])
    sql("ALTER TABLE models ADD COLUMN blades INT32")
    create(sql, LOAD.replace("kw / rated", "blades"))
    sql("ALTER TABLE models ALTER COLUMN blades SET DATA TYPE DOUBLE")
    sql("INSERT INTO models (meter, blades) VALUES ('a', 2.5)")
    assert refreshed(sql, "v") == [(0, "a", 2.5)]


REFUSED_JOINS = {
    "JOIN sun s ON s.meter = m.meter": "unless its time.*sun_hourly s ON s.meter = m.meter AND s.time = date_bin",
    "JOIN sun s ON s.meter = m.meter AND s.time = m.time - 1h": "unless its time equals",
    "JOIN sun s ON s.meter = m.meter AND (s.time = m.time OR kw > 1)": "unless its time equals",
    "JOIN sun s ON s.meter = m.meter AND date_bin(1h, s.time) = date_bin(1h, m.time)": "unless its time equals",
    "JOIN sun s ON s.time = m.time": "equality on its tag 'meter'",
    "RIGHT JOIN sun s USING (meter, time)": "kind of join|first table's time",
    "FULL JOIN sun s ON s.meter = m.meter AND s.time = m.time": "kind of join",
    ", sun s": "kind of join",
    "ASOF JOIN sun s ON s.meter = m.meter AND m.time >= s.time": "without a TOLERANCE",
    "ASOF (TOLERANCE 1h) JOIN sun s ON s.meter = m.meter AND m.time <= s.time": "its last row",
    "ASOF (TOLERANCE 1h) JOIN sun s ON s.meter = m.meter AND m.time - 1d >= s.time": "its last row",
    "JOIN terms t ON t.meter = m.meter": "plain join.*ASOF LEFT JOIN terms t ON t.meter = m.meter AND m.time >=",
    "ASOF JOIN terms t ON m.time >= t.since": "equality on its tag 'meter'",
    "ASOF JOIN terms t ON t.meter = m.meter AND t.owner = m.note AND m.time >= t.since": "by a field",
    "RIGHT JOIN models r ON r.meter = m.meter": "kind of join",
    "JOIN meters o ON o.meter = m.meter AND o.time = m.time": "twice",
    "JOIN (SELECT * FROM models) r ON r.meter = m.meter": "subquery",
    "JOIN (models r JOIN sun s ON r.meter = s.meter) ON r.meter = m.meter": "nested|subquery",
    "JOIN information_schema.tables i ON true": "directly",
    "JOIN daily d ON d.meter = m.meter AND d.time = date_bin(1h, m.time)": "other windows than its own",
    "JOIN daily d ON d.meter = m.meter AND d.time = date_trunc('day', m.time)": "time zone Europe/Rome",
    "JOIN saved r ON r.meter = m.meter": "is a query",
}


def test_other_shapes_are_refused_with_one_that_works(sql: SqlSession):
    sql("CREATE VIEW saved AS SELECT * FROM models")
    days = "SELECT date_trunc('day', time), meter, max(wm2) AS wm2 FROM sun GROUP BY 1, 2"
    sql(f"CREATE MATERIALIZED VIEW daily WITH (time_zone='Europe/Rome') AS {days}")
    create_view = "CREATE MATERIALIZED VIEW v AS SELECT date_bin(1h, m.time) AS time"
    for join, reason in REFUSED_JOINS.items():
        refuses(sql, f"{create_view}, count(*) AS n FROM meters m {join} GROUP BY 1", reason)
    steps = f"{create_view}, sum(counter_diff(kw) * price) AS n FROM meters m {ASOF} GROUP BY 1"
    refuses(sql, steps, "counter_diff together with a join")
    earlier = f"{create_view}, meter, lag(max(kw)) OVER (PARTITION BY meter ORDER BY max(time)) AS n FROM meters m"
    refuses(sql, f"{earlier} GROUP BY 1, 2", "same time window")
    refuses(sql, f"{create_view}, count(*) AS n FROM models r JOIN meters m ON true GROUP BY 1", "has no times")
