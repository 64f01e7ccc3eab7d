"""Syntax of one port works on the other, or its error names the replacement."""

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.memory_tables import MemoryTables

BOTH_PORTS = pytest.mark.parametrize("port", ["query", "postgres_query"])


@pytest.fixture
def db():
    tables = MemoryTables().create("a", "k STRING TAG, n INT32", [(0, "x", 1), (2_000, "x", 4), (9_000, "x", 6)])
    return tables.create("b", "k STRING TAG, price INT32", [(1_000, "x", 10), (3_000, "x", 20)])


@pytest.mark.parametrize(
    ("source", "rows"),
    [
        ("a ASOF JOIN b ON a.k = b.k AND a.time >= b.time", [(4, 10), (6, 20)]),
        ("a l ASOF LEFT JOIN b r ON l.time >= r.time", [(1, None), (4, 10), (6, 20)]),
        ("a ASOF (TOLERANCE INTERVAL '1 second') JOIN b ON a.time >= b.time", [(4, 10)]),
        (
            "a ASOF (TOLERANCE INTERVAL '1 second') JOIN b ON a.time + INTERVAL '2 seconds' >= b.time",
            [(1, 10), (4, 20)],
        ),
        ("HOLD(a, MAX_AGE => ('9 hours')) ASOF JOIN b ON span_end > b.time WHERE n < 6", [(1, 10), (4, 20)]),
        ("a, b WHERE n & 4 <> 0 AND price | 1 = 11", [(4, 10), (6, 10)]),
    ],
)
@BOTH_PORTS
def test_asof_joins_and_bit_operators(db, port, source, rows):
    assert getattr(db, port)(f"SELECT n, price FROM {source} ORDER BY n")[1] == rows


def test_asof_is_still_a_name_on_the_postgres_port(db):
    text = "SELECT count(*) asof FROM a asof JOIN b ON asof.time >= b.time"
    assert db.postgres_query(text)[1] == [(3,)]
    assert not db.warnings
    assert db.postgres_query("SELECT n FROM a asof WHERE n = (SELECT max(a.n) FROM a)")[1] == [(6,)]


def test_asof_as_an_unused_alias_is_refused(db):
    text = "WITH h AS (SELECT time AS t FROM a) SELECT count(*) FROM h ASOF JOIN b ON t >= b.time"
    with pytest.raises(CallerError, match="put an alias before it"):
        db.postgres_query(text)


@pytest.mark.parametrize(
    ("port", "text", "advice"),
    [
        ("query", "time::time FROM a", "to_char"),
        ("query", "round(n::numeric, 1) FROM a", "without a cast"),
        ("query", "n::decimal(8, 2) FROM a", "without a cast"),
        ("query", "~n FROM a", "bitwise_not"),
        ("query", "integral(n, 1h) FROM a", "HOLD"),
        ("postgres_query", "ST_DistanceSphere(n, n) FROM a", "distance-driven"),
        ("query", "n FROM a ASOF JOIN b ON a.time >= b.time TOLERANCE 10m", r"ASOF \(TOLERANCE"),
        ("query", "n FROM a ASOF (TOLERANCE 1s) LEFT JOIN b ON a.time >= b.time", "CASE WHEN"),
    ],
)
def test_an_error_names_the_replacement(db, port, text, advice):
    with pytest.raises(CallerError, match=advice):
        getattr(db, port)(f"SELECT {text}")
