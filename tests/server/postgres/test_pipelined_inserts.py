"""Repetitions of an INSERT that arrive together have the same responses and effects as if they came one by one."""

import math
import random
import struct
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta

import pytest

from bench.harness.resources import cpu_ms
from tests.server.postgres import raw_client as raw
from tests.server.postgres.raw_client import Message, RawClient, states
from tests.support.postgres_port import PostgresNode
from tests.support.write_interfaces import unique

BOOL, BYTEA, INT8, INT2, INT4, TEXT, FLOAT4, FLOAT8 = 16, 17, 20, 21, 23, 25, 700, 701
VARCHAR, DATE, TIMESTAMP, TIMESTAMPTZ, NUMERIC = 1043, 1082, 1114, 1184, 1700
Value = tuple[int, int, bytes | None]  # the declared type, the format and the bytes
START_US = 828_057_600 * 10**6  # from 2000 to the day before Berlin's clocks go forward in 2026


def texts(oid: int, *values: str) -> list[Value]:
    return [(oid, 0, value.encode()) for value in values]


def binary(oid: int, layout: str, *values: float) -> list[Value]:
    return [(oid, 1, struct.pack(f"!{layout}", value)) for value in values]


SMALL = [*binary(INT2, "h", 0, -1, 32_767), *binary(INT4, "i", -(2**31), 70_000), *binary(INT8, "q", 5, -5)]
LARGE = binary(INT8, "q", -(2**63), 2**63 - 1, 2**60 + 2**36 + 1)
FLOATS = binary(FLOAT8, "d", 0.1, -0.0, 1e30, math.inf, math.nan, -math.nan), binary(FLOAT4, "f", 0.1, -math.inf, 1e-44)
STRINGS = texts(0, "", "a", " b ", "漢字"), [*texts(VARCHAR, "x", "y\n"), (TEXT, 1, b"z")], SMALL
DECIMALS = texts(0, "1", "-0", "0.1", "1.5e-7", "NaN", "9007199254740993", "1.00000005960464477539062500001")
# By column: its type, families of values that it accepts, and values that it refuses.
COLUMNS: dict[str, tuple[str, Sequence[list[Value]], list[Value]]] = {
    "k": ("TAG", STRINGS, [(0, 0, b"\xff"), (TEXT, 1, b"a\0")]),
    "s": ("TEXT", STRINGS, [(0, 0, b"\xc3"), *binary(FLOAT8, "d", 1)]),
    "b": ("BOOLEAN", [binary(BOOL, "B", 0, 1, 200), texts(0, "t", "FALSE", " on")], [*texts(0, "2"), (BOOL, 1, b"")]),
    "i": (
        "INT32",
        [SMALL, texts(0, "-7", "007", "-0"), texts(0, "+1", " 2"), binary(FLOAT8, "d", 3), texts(NUMERIC, "4.0")],
        [*LARGE, *texts(0, "0x1f", "1.5", "", "2147483648"), *texts(INT2, "40000"), (INT4, 1, b"\0\1")],
    ),
    "n": ("INT64", [SMALL + LARGE, texts(INT8, "-9223372036854775808")], texts(0, "9223372036854775808")),
    "f": ("FLOAT", [*FLOATS, DECIMALS, SMALL + LARGE], [*binary(FLOAT8, "d", 1e39, 1e-50), *texts(0, "1e39")]),
    "d": (
        "DOUBLE",
        [*FLOATS, DECIMALS, SMALL + LARGE, texts(NUMERIC, "-0", "2.50"), texts(0, "-Infinity", ".5")],
        [*texts(0, "1e999", "1e-999", "nan(1)"), *texts(VARCHAR, "x"), (FLOAT8, 1, bytes(4))],
    ),
    "at": (
        "TIMESTAMP",
        [
            binary(TIMESTAMPTZ, "q", -1, 0, 999, -(10**15)),
            binary(TIMESTAMP, "q", *(START_US + minutes * 60 * 10**6 for minutes in (0, 150, 210 * 1_440 + 150))),
            binary(TIMESTAMP, "q", -4 * 10**15, -6 * 10**16),
            texts(0, "2026-03-29 02:30:00", "2026-10-25T02:30:00.0005", "1890-01-01 00:00:00"),
            texts(0, "2026-03-29 02:30:00+14", "1969-12-31 23:59:59.9999Z", "2026-01-01 00:00:00-03:30"),
        ],
        [*binary(TIMESTAMPTZ, "q", 2**63 - 1, -63_082_281_600_000_001), *texts(0, "2026-02-30 00:00:00", "x")],
    ),
    "day": ("DATE", [binary(DATE, "i", 0, -400), texts(0, "2026-01-31")], texts(0, "2026-01-31 10:00:00")),
    "raw": ("BLOB", [[(BYTEA, 1, b"\xff\0")], texts(0, "\\x00ff", "abc")], texts(0, "\\x0")),
}
CASTS = {"s": "::text", "i": "::int4", "n": "::int8", "d": "::float8", "f": "::float8", "at": "::timestamptz"}
CONSTANTS = {"k": "'c'", "d": "1.5", "s": "NULL", "i": "1 + 1"}


def time_value(form: int, number: int) -> Value:
    micros = START_US + number * 61_000_000
    text = (datetime(2000, 1, 1, tzinfo=UTC) + timedelta(microseconds=micros)).isoformat(" ")
    return [*binary(TIMESTAMPTZ, "q", micros), *binary(TIMESTAMP, "q", micros), *texts(0, text, text[:-6])][form]


def conversation(rng: random.Random, table: str) -> list[bytes]:
    """Return the messages of a transaction with many INSERTs, divided where the server may be made to pause."""
    names = rng.sample(list(COLUMNS), rng.randint(1, 5))
    constants = {name: CONSTANTS[name] for name in names if name in CONSTANTS and rng.random() < 0.1}
    casts = {name: CASTS[name] for name in names if name in CASTS and rng.random() < 0.15}
    bound = [name for name in names if name not in constants]
    rows = rng.choice([1, 1, 1, 3])
    numbers = iter(range(1, 100))
    lists = [
        [f"${next(numbers)}", *(constants.get(name) or f"${next(numbers)}{casts.get(name, '')}" for name in names)]
        for _ in range(rows)
    ]
    text = f"INSERT INTO {table} (time, {', '.join(names)}) VALUES ({'), ('.join(map(', '.join, lists))})"
    pools = [[v for family in rng.sample(COLUMNS[name][1], rng.choice([1, 1, 2])) for v in family] for name in bound]
    time_form, null_share, count = rng.randrange(4), rng.choice([0, 0, 0.2, 1]), rng.randint(10, 50)
    faulty = rng.sample(range(count), rng.choice([0, 0, 1, 2]))
    statements: dict[tuple[int, ...], str] = {}
    parts = []
    for number in range(count):
        values = []
        for _ in range(rows):
            values.append(time_value(time_form, rng.randrange(400)))
            values += [(0, 0, None) if rng.random() < null_share else rng.choice(pool) for pool in pools]
        fault = rng.choice(["value"] * 6 + ["time", "result", "count", "name"]) if number in faulty else ""
        if fault == "value" and bound:
            index = rng.randrange(len(bound))
            values[index - len(bound)] = rng.choice(COLUMNS[bound[index]][2])
        elif fault == "time":
            values[0] = rng.choice([(0, 0, None), *texts(0, "2290-01-01 00:00:00")])
        oids, formats, data = zip(*values, strict=True)
        name = statements.setdefault(oids, f"s{len(statements)}") + "x" * (fault == "name")
        results = (0, 2) if fault == "result" else rng.choice([(), (0,), (1,)])
        bind = raw.bind(*data[fault == "count" :], statement=name, formats=formats, results=results)
        parts.append(bind + rng.choice([b"", raw.describe("P")]) + raw.execute(rows=rng.randrange(2)))
    opening, closing = rng.choice([("SELECT 1", "SELECT 1"), ("BEGIN", "COMMIT"), ("BEGIN", "ROLLBACK TO p; COMMIT")])
    if "TO p" in closing:
        parts.insert(rng.randrange(count), raw.parse("SAVEPOINT p") + raw.bind() + raw.execute())
    elif rng.random() < 0.3:
        parts.insert(rng.randrange(count), raw.SYNC)
    parses = b"".join(raw.parse(text, name, oids) for oids, name in statements.items())
    ending = rng.choice([b"", b"", b"", raw.describe("P"), raw.execute()]) + raw.SYNC + raw.query(closing)
    return [raw.query(opening) + parses, *parts, ending]


def outcome(node: PostgresNode, seed: int, separator: bytes) -> tuple[list[Message], list[Message]]:
    """Return the responses to a conversation, and the stored rows in binary format."""
    table = unique("t")
    node.execute(f"CREATE TABLE {table} ({', '.join(f'{name} {column[0]}' for name, column in COLUMNS.items())})")
    parts = conversation(random.Random(seed), table)
    with RawClient(node.port) as client:
        client.log_in(TimeZone="Europe/Berlin")
        client.socket.sendall(separator.join(parts))
        responses = [each for _ in range(3 + parts.count(raw.SYNC)) for each in client.exchange()]
        client.exchange(raw.query("ROLLBACK"))
        select = raw.parse(f"SELECT * FROM {table} ORDER BY k, time") + raw.bind(results=[1]) + raw.execute()
        stored = client.exchange(select + raw.SYNC)
    assert not states(stored)
    return [(kind, body.replace(table.encode(), b"t")) for kind, body in responses], stored


@pytest.mark.slow
@pytest.mark.parametrize("first_seed", range(0, 300, 30))
def test_generated_pipelines_agree_with_single_statements(postgres: PostgresNode, first_seed: int) -> None:
    failures = stored_rows = 0
    for seed in range(first_seed, first_seed + 30):
        responses, stored = outcome(postgres, seed, raw.FLUSH)  # which has no response, and ends a run
        assert outcome(postgres, seed, b"") == (responses, stored), seed
        assert "XX000" not in states(responses), seed
        failures += bool(states(responses))
        stored_rows += sum(kind == "D" for kind, _ in stored)
    assert 5 < failures < 28
    assert stored_rows > 100


def repetitions(count: int, first: int = 0) -> list[bytes]:
    values = (struct.pack("!q", START_US + 1_000 * number) for number in range(first, first + count))
    return [raw.bind(value, value, formats=[1]) + raw.execute() for value in values]


@pytest.fixture
def prepared(postgres: PostgresNode) -> tuple[str, bytes]:
    """A new table, and the Parse message for `repetitions`."""
    table = unique("t")
    postgres.execute(f"CREATE TABLE {table} (n INT64)")
    return table, raw.parse(f"INSERT INTO {table} VALUES ($1, $2)")


def count_rows(node: PostgresNode, table: str) -> object:
    with node.connect() as connection:
        return connection.execute(f"SELECT count(*) FROM {table}").fetchall()[0][0]


def test_repetitions_cost_a_fraction_of_single_statements(postgres: PostgresNode, prepared: tuple[str, bytes]) -> None:
    table, parse = prepared

    def cost_ms(separator: bytes, count: int, first: int) -> float:
        before = cpu_ms(*postgres.cluster.pids)
        responses = client.exchange(parse + separator.join(repetitions(count, first)) + raw.SYNC)
        assert responses == [("1", b""), *[("2", b""), ("C", b"INSERT 0 1\0")] * count, ("Z", b"I")]
        return (cpu_ms(*postgres.cluster.pids) - before) / count

    with RawClient(postgres.port) as client:
        client.log_in()
        cost_ms(b"", 10, 0)
        assert 5 * cost_ms(b"", 3_000, 10) < cost_ms(raw.FLUSH, 300, 3_010)
    assert count_rows(postgres, table) == 3_310


@pytest.mark.parametrize("piece_bytes", [7, 333])
def test_repetitions_may_arrive_in_any_pieces(
    postgres: PostgresNode, prepared: tuple[str, bytes], piece_bytes: int
) -> None:
    table, parse = prepared
    data = b"".join(repetitions(70))
    with RawClient(postgres.port) as client:
        client.log_in().socket.sendall(parse + data[:1_000])
        for start in range(1_000, len(data), piece_bytes):
            client.socket.sendall(data[start : start + piece_bytes])
            time.sleep(0.001)
        assert [client.exchange(until="CE")[-1][0] for _ in range(70)] == ["C"] * 70  # even without a Flush
        assert client.exchange(raw.SYNC) == [("Z", b"I")]
    assert count_rows(postgres, table) == 70
