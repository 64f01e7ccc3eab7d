"""An ASOF JOIN with a dated reference table returns the facts that apply at each time, whichever way it runs."""

import math
import operator
import random
from collections import Counter

import pytest

from iotdb_cluster.table_sql.execute import versions
from iotdb_cluster.table_sql.execute.inputs import OpenInput
from iotdb_cluster.table_sql.optimize.dated_joins import hash_versions
from iotdb_cluster.table_sql.optimize.rules import RULES
from tests.support.memory_tables import MemoryTables

WITHOUT_HASH = tuple(rule for rule in RULES if rule is not hash_versions)
COMPARISONS = {">=": operator.ge, ">": operator.gt, "<=": operator.le, "<": operator.lt}
TAGS = "park", "turbine"
FIELDS = "owner", "price", "share"
ASOF = "FROM yields y ASOF LEFT JOIN terms t ON y.park = t.park AND y.turbine = t.turbine AND y.time >= t.time"


def at(time):
    return f"to_timestamp({time})"


def random_rows(rng, count, tags, fields):
    """Return rows with different keys or times. Times are whole seconds."""
    rows = {}
    for _ in range(count):
        key = {"time": 1_000 * rng.randrange(40), **{tag: rng.choice(["a", "a", "b", "b", None]) for tag in tags}}
        rows[tuple(key.values())] = key | {name: rng.choice(values) for name, values in fields.items()}
    return list(rows.values())


def facts_at(version, terms, tags):
    """Return the fields that apply from a row on: the latest value of each, where NaN means none."""
    earlier = [row for row in terms if row["time"] <= version["time"] and all(row[tag] == version[tag] for tag in tags)]
    facts = dict.fromkeys(FIELDS)
    for row in sorted(earlier, key=operator.itemgetter("time")):
        facts |= {name: row[name] for name in FIELDS if row[name] is not None}
    return {name: None if isinstance(value, float) and math.isnan(value) else value for name, value in facts.items()}


def joined_rows(yields, terms, tags, keys, symbol, is_left):
    for row in yields:
        candidates = [
            version
            for version in terms
            if all(row[key] is not None and row[key] == version[key] for key in keys)
            and COMPARISONS[symbol](row["time"], version["time"])
        ]
        nearest = min((abs(row["time"] - version["time"]) for version in candidates), default=None)
        for version in candidates:
            if abs(row["time"] - version["time"]) == nearest:
                yield row | facts_at(version, terms, tags) | {"since": version["time"]}
        if is_left and not candidates:
            yield row | dict.fromkeys((*FIELDS, "since"))


def random_filter(rng):
    time = rng.randrange(40)
    return rng.choice(
        [
            ("true", lambda _: True),
            (f"y.time >= {at(time)}", lambda row: row["time"] >= time * 1_000),
            (f"y.time = {at(time)}", lambda row: row["time"] == time * 1_000),
            (f"t.time >= {at(time)}", lambda row: row["since"] is not None and row["since"] >= time * 1_000),
            ("y.turbine = 'a'", lambda row: row["turbine"] == "a"),
            ("t.owner = 'buyer'", lambda row: row["owner"] == "buyer"),
            ("t.price IS NULL", lambda row: row["price"] is None),
            ("t.price > 0.3", lambda row: row["price"] is not None and row["price"] > 0.3),
        ]
    )


@pytest.mark.parametrize("seed", range(4))
def test_generated_joins_equal_a_model_with_and_without_the_hash_join(seed, monkeypatch):
    rng, paths = random.Random(seed), Counter()
    read_ahead = OpenInput.read_ahead
    monkeypatch.setattr(versions, "HASHED_VERSIONS_MAX", 6)
    monkeypatch.setattr(versions, "SMALL_JOIN_PAIRS_MAX", 0)
    for _ in range(30):
        large = rng.choice(["", "yields", "yields", "terms"])  # the probes of the other table then narrow it
        monkeypatch.setattr(
            OpenInput,
            "read_ahead",
            lambda opened, size, large=large: read_ahead(opened, 1 if opened.plan.table.name == large else size),
        )
        tags = TAGS[rng.choice([0, 0, 1, 1, 2]) :]
        values = {"owner": ["seller", "buyer", None, None], "price": [0.25, 0.5, math.nan, None], "share": [1, 2, None]}
        terms = random_rows(rng, rng.choice([0, 5, 15, 40]), tags, values)
        yields = random_rows(rng, rng.choice([2, 60]), TAGS, {"kwh": range(99)})
        db = MemoryTables().create("yields", "park STRING TAG, turbine STRING TAG, kwh INT32", yields)
        columns = [*(f"{tag} STRING TAG" for tag in tags), "owner STRING", "price DOUBLE", "share INT32"]
        db.create_dated("terms", ", ".join(columns), terms)

        keys = tags[rng.random() < 0.2 :]
        symbol, is_left = rng.choice([">=", ">=", ">=", ">", ">", "<=", "<"]), rng.random() < 0.6
        condition, holds = random_filter(rng)
        selected = ["kwh", *rng.sample(FIELDS, rng.randrange(4))]
        on = " AND ".join([*(f"y.{key} = t.{key}" for key in keys), f"y.time {symbol} t.time"])
        text = (
            f"SELECT {', '.join(selected)} FROM yields y ASOF {'LEFT' * is_left} JOIN terms t ON {on} WHERE {condition}"
        )
        rows = filter(holds, joined_rows(yields, terms, tags, keys, symbol, is_left))
        expected = Counter(tuple(row[name] for name in selected) for row in rows)
        for rules in RULES, WITHOUT_HASH, ():
            assert Counter(db.query(text, rules=rules)[1]) == expected, text
        assert Counter(db.postgres_query(text)[1]) == expected, text
        plan = str(db.query(f"EXPLAIN ANALYZE {text}")[1])
        paths["hashed" if "by hash" in plan else "declined" if "Fallback" in plan else "sorted"] += 1
    assert len(paths) == 3, paths


@pytest.fixture
def db():
    db = MemoryTables().create("yields", "park STRING TAG, turbine STRING TAG, kwh INT32", [(50, "n", "T1", 10)])
    terms = [(1, "n", "T1", "seller", 0.5), (20, "n", "T1", "buyer", None)]
    return db.create_dated("terms", "park STRING TAG, turbine STRING TAG, owner STRING, price DOUBLE", terms)


def test_only_the_join_fills_nulls(db):
    assert db.query(f"SELECT owner, kwh * price {ASOF}")[1] == [("buyer", 5.0)]
    assert db.query("SELECT price FROM terms ORDER BY time")[1] == [(0.5,), (None,)]


def test_a_saved_query_fills_nulls_and_depends_only_on_the_fields_that_it_reads(db):
    db.create_view("revenue", f"SELECT kwh * price AS amount {ASOF}")
    assert db.query("SELECT * FROM revenue")[1] == db.postgres_query("SELECT * FROM revenue")[1] == [(5.0,)]
    assert db.tables["terms"].by_name["owner"].id not in db.tables["revenue"].query.sources[1].used_ids


@pytest.mark.parametrize(
    ("source", "warning"),
    [
        ("yields JOIN terms USING (turbine)", "ASOF LEFT JOIN"),
        ("terms t, yields y WHERE y.turbine = t.turbine", "ASOF LEFT JOIN"),
        ("yields LEFT JOIN (SELECT turbine, price FROM terms) t USING (turbine)", "ASOF LEFT JOIN"),
        ("yields y ASOF JOIN (SELECT time, price FROM terms) t ON y.time >= t.time", "put the table itself"),
        ("yields y ASOF JOIN (SELECT time, price FROM terms WHERE price IS NOT NULL) t ON y.time >= t.time", None),
        ("yields y JOIN terms t ON y.turbine = t.turbine AND y.time >= t.time", None),
        ("yields y JOIN terms t USING (turbine) WHERE t.time = to_timestamp(0)", None),
        ("yields JOIN (SELECT turbine, max(price) FROM terms GROUP BY 1) t USING (turbine)", None),
        ("terms JOIN (VALUES ('T1')) v(turbine) USING (turbine)", None),
        (ASOF.removeprefix("FROM ") + " JOIN yields o ON o.park = y.park", None),
    ],
)
def test_a_join_that_ignores_the_dates_warns(db, source, warning):
    for run in db.query, db.postgres_query:
        run(f"SELECT count(*) FROM {source}")
        assert [warning in text for text in db.warnings] == [True] * (warning is not None)
