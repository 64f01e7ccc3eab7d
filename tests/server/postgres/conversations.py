"""Conversations whose responses must equal those of PostgreSQL, message by message.

`python -m tests.server.postgres.conversations` starts a PostgreSQL server and records its responses.
"""

import struct
import tempfile
from pathlib import Path

import psycopg

from bench.harness.postgres import real_postgres
from tests.server.postgres.raw_client import (
    SYNC,
    RawClient,
    bind,
    describe,
    error_fields,
    execute,
    message,
    parse,
    query,
)

RECORDING = Path(__file__).with_name("conversations.txt")
TABLE = "CREATE TABLE t (unit STRING TAG, n INT32, big INT64, f FLOAT, d DOUBLE, ok BOOLEAN, s STRING, born DATE)"
_POSTGRES_TABLE = (
    "CREATE TABLE t (time timestamptz, unit text, n int, big int8, f real, d float8, ok bool, s text, born date)"
)
INSERT = """INSERT INTO t (time, unit, n, big, f, d, ok, s, born) VALUES
    ('2025-03-30T00:59:59.500+00:00', 'a', 1, -9223372036854775807, 1.5, 0.1, true, 'plain', '2024-02-29'),
    ('2025-03-30T01:00:00+00:00', 'a', 2, NULL, NULL, NULL, NULL, NULL, NULL),
    ('2025-03-30T01:00:00.001+00:00', 'bb', 3, 0, 1234567.0, 1e15, false, '', '1999-12-31'),
    ('2025-03-31T00:00:00+00:00', 'bb', 4, 7, -0.00001, 123456789012.5, true, 'a,"b"|\\ \t\n\rü', '1000-01-01'),
    ('2025-03-31T12:00:00+00:00', NULL, 5, 8, 100000.0, -1.5e-7, true, '\\.', '9999-12-31')"""
ALL, NUMBERS = "SELECT * FROM t ORDER BY n", "SELECT n FROM t ORDER BY n"
FAILING = "SELECT missing FROM t"
Step = str | bytes  # a simple query, or messages to which a Sync is added


def _run(text: str, *values: bytes | None, oids: tuple[int, ...] = (), **formats: list[int]) -> bytes:
    return parse(text, oids=oids) + bind(*values, **formats) + describe("P") + execute()


def _both_formats(*queries: str) -> list[Step]:
    return [step for text in queries for step in (text, _run(text, results=[1]))]


def _values(kind: str, *literals: str) -> str:
    return f"VALUES (NULL::{kind}), " + ", ".join(f"('{literal}'::{kind})" for literal in literals)


def _statements(text: str) -> list[Step]:
    return [statement.strip() for statement in text.split("|")]


def _echo(oid: int, layout: str, *fields: float) -> bytes:
    return _run("SELECT $1 AS v", struct.pack(f"!{layout}", *fields), oids=(oid,), formats=[1])


_TIMES = ("1850-06-01 12:00Z", "1969-12-31 23:59:59.999999Z", "2025-10-26 00:59:59Z", "2025-10-26 01:00Z", "2100-07-01")
CONVERSATIONS: dict[str, list[Step]] = {
    "simple queries": _statements(
        f"""| ; ; | -- ping | /* a /* nested; */ */ | SELECT 1 AS a;; SELECT ';' AS ";"; -- end
        | SELECT $x$;$$;$x$ AS a, E'\\';' AS b | SELECT n FROM t WHERE n > 9 | SELECT 1 AS a; {FAILING}; SELECT 2
        | SELECT 1; nonsense | SELECT 'open | SELECT 1 /* open | SELECT * FROM missing | UNLISTEN * | DISCARD PLANS"""
    ),
    "stored types": [*_both_formats(ALL), _run(ALL, results=[0, 1, 0, 1, 0, 1, 0, 1, 0])],
    "floats": _both_formats(
        _values("float8", "NaN", "Infinity", "-Infinity", "0", "1e-4", "9.9e-5", "1e-9", "1e10", "1e14", "1e100"),
        _values("float4", "NaN", "999999", "1e6", "-1.25e9", "1e10", "1e-4", "1e-6", "3.4e38"),
    ),
    "numerics": _both_formats(
        "SELECT 0.00 a, 10000.0 b, -0.00001 c, 12345678.90120 d, 100000000::numeric e",
        "SELECT sum(big) FROM t GROUP BY n ORDER BY n",
    ),
    "other types": _both_formats(
        _values("bytea", "", "\\x00ff5c"),
        _values("time", "00:00:00", "23:59:59.00001"),
        _values("timestamp", "0001-01-01", "2000-01-01 10:00:00.10"),
        "SELECT 1::int2 a, 4000000000::oid b, 'x'::name c, 'y'::varchar d, NULL e",
    ),
    "intervals": _both_formats(
        _values("interval", "0 s", "1 year 1 mon 1 day", "-14 mons 3 days -1.5 s", "-1 day 100 hours", "2 days")
    ),
    "arrays": _both_formats(
        _values("int4[]", "{}", "{1,NULL,3}", "{4}"),
        "SELECT ARRAY['a', '', 'null', NULL, 'b c', 'd\"\\{'] a, ARRAY[true] b, '{}'::text[] c",
    ),
    "time zones": [
        f"SET TIME ZONE {zone}; {_values('timestamptz', *_TIMES)}"
        for zone in ("'europe/berlin'", "'GMT-02:00'", "'+05:30'", "-3.5", "INTERVAL '+02:00' HOUR TO MINUTE", "LOCAL")
    ],
    "binary parameters": [
        *(_echo(16, "?", True), _echo(17, "H", 255), _echo(20, "q", -(1 << 63)), _echo(21, "h", -2)),
        *(_echo(700, "f", 0.1), _echo(701, "d", float("-inf")), _echo(1082, "i", -1), _echo(1083, "q", 1)),
        *(_echo(1114, "q", -1), _echo(1184, "q", 1 << 49), _echo(1186, "qii", -1_500_000, 3, -14)),
        *(_echo(1700, "4h2H", 2, 0, 0x4000, 2, 12, 3400), _echo(1700, "4h", 0, 0, 0, 0), _echo(1043, "B", 65)),
        *(_echo(1007, "8i", 1, 1, 23, 2, 1, 4, 7, -1), _echo(1007, "3i", 0, 0, 23)),
        *(_echo(23, "q", 1), _echo(25, "B", 255), _echo(25, "B", 0)),
    ],
    "extended queries": [
        parse("SELECT n FROM t WHERE time > $1 AND unit = $2 ORDER BY n LIMIT $3", "s") + describe("S", "s"),
        bind(b"2025-03-30 03:00:00+02", b"bb", b"1", statement="s") + execute(),
        bind(None, None, None, statement="s") + execute(),
        *(bind(statement="s") + execute(), parse(NUMBERS, "s"), bind(statement="missing"), execute("missing")),
        message("C", "Ss") + message("C", "Smissing") + message("C", "Pmissing") + describe("S", "s"),
        *(parse(NUMBERS), bind() + execute(), bind(results=[0, 1]), "", bind()),
        *(_run("") + describe("S"), _run("SHOW timezone"), _run("SET jit = off") + execute()),
        *(parse("SELECT 1; SELECT 2"), _run(FAILING) + query("SELECT 1") + _run(NUMBERS), describe("X")),
        *(message("P", b"no end"), message("E", "", bytes(5)), message("d", b"ignored") + message("c")),
        _run("SET application_name = a") + _run(FAILING),
    ],
    "portals": [
        parse(NUMBERS, "s") + bind(statement="s") + execute(rows=2) + execute(rows=3) + execute(rows=1) + execute(),
        *(execute(), "BEGIN", bind(statement="s", portal="p") + bind(statement="s", portal="q") + execute("p", 1)),
        *("SELECT 1 AS a", execute("q", 2) + execute("p", 1), "FETCH p", bind(statement="s", portal="p")),
        *(execute("p"), describe("S", "s"), _run("ROLLBACK"), execute("p")),
    ],
    "cursors": [
        *_statements(
            f"""DECLARE c CURSOR FOR {NUMBERS} | BEGIN; DECLARE c NO SCROLL CURSOR FOR {NUMBERS} | FETCH 0 c | FETCH c
            | MOVE 0 c | MOVE 1 IN c | FETCH ABSOLUTE 4 FROM c | FETCH FORWARD ALL FROM c | FETCH NEXT c | FETCH PRIOR c
            | ROLLBACK | DECLARE "H" BINARY CURSOR WITH HOLD FOR {NUMBERS} | FETCH RELATIVE 2 "H" | {FAILING}"""
        ),
        describe("P", "H") + parse('FETCH 2 "H"') + bind() + execute(rows=1) + execute(),
        *_statements(
            f"""MOVE ALL "H" | CLOSE "H" | CLOSE "H" | CLOSE ALL | DECLARE c CURSOR FOR {NUMBERS}; FETCH c | FETCH c
            | BEGIN; DECLARE c CURSOR WITH HOLD FOR {NUMBERS}; ROLLBACK; FETCH c | BEGIN"""
        ),
        *(_run("DECLARE c CURSOR FOR SELECT n FROM t WHERE n = $1", b"3"), "FETCH 9 c"),
    ],
    "transactions": _statements(
        f"""COMMIT | ROLLBACK | SAVEPOINT a | COMMIT AND CHAIN | START TRANSACTION READ ONLY | BEGIN
        | SET application_name = one | SAVEPOINT a | SET application_name = two; DECLARE c CURSOR FOR {NUMBERS}
        | {FAILING} | SELECT 1 | | RELEASE a | ROLLBACK TO a | FETCH c | ROLLBACK TO SAVEPOINT a | RELEASE SAVEPOINT a
        | COMMIT AND CHAIN | INSERT INTO t (n) VALUES (1) | ROLLBACK TO a | COMMIT
        | BEGIN ISOLATION LEVEL READ UNCOMMITTED, NOT DEFERRABLE; SHOW TRANSACTION ISOLATION LEVEL; END
        | SHOW transaction_isolation | BEGIN; DISCARD ALL | ABORT | DISCARD ALL
        | SET SESSION CHARACTERISTICS AS TRANSACTION ISOLATION LEVEL READ UNCOMMITTED | SHOW transaction_isolation"""
    ),
    "settings": [
        *_statements(
            f"""SET statement_timeout = 120000; SHOW statement_timeout | SET lock_timeout TO '1.5s'; SHOW lock_timeout
            | SET statement_timeout = -1 | SET missing = 1 | SHOW missing | SET server_version = '1' | SET jit off
            | SET search_path = "My", public, '$user'; SHOW search_path | SET DateStyle = ISO, DMY | SET NAMES 'utf-8'
            | SET TIME ZONE 'Nowhere' | SET my.tenant = 'x'; SHOW my.tenant | SET LOCAL application_name = a
            | BEGIN; SET application_name = b; SET LOCAL application_name = c | COMMIT | RESET application_name
            | SET application_name = d; {FAILING} | SELECT pg_catalog.set_config('TimeZone', 'Asia/Tokyo', false)
            | RESET TIME ZONE | RESET ALL | SHOW statement_timeout | SET SESSION AUTHORIZATION DEFAULT | RESET ROLE"""
        ),
        _run("SELECT set_config('jit', $1, false) AS new, current_setting('jit')", b"off"),
    ],
    "date order": [
        f"SET DateStyle = {style}; SELECT '1/2/2024'::date a, 'Mar 4 2024'::date b, '5/6/2024 7:00'::timestamptz c"
        for style in ("MDY", "DMY", "ISO", "YMD")
    ],
    "functions with effects": [
        *_statements(
            """SELECT pg_sleep(0.001), pg_sleep(NULL) b | SELECT n, pg_sleep(-n) AS z, unit FROM t WHERE n = 2
            | SELECT pg_sleep(0) FROM t LIMIT 3 | SELECT pg_sleep(100) WHERE false | SELECT 1 AS pg_sleep
            | SELECT set_config('my.a', lower('X'), 1 = 2) a, current_setting('my.a') | SELECT pg_cancel_backend(NULL)
            | SELECT set_config(name, '90s', false) FROM pg_settings WHERE name = 'lock_timeout'
            | SELECT setting, unit, current_setting(name) FROM pg_settings WHERE name = 'lock_timeout'"""
        ),
        "COPY (SELECT set_config('TimeZone', 'Asia/Tokyo', false)) TO STDOUT",
        _run("SELECT pg_sleep($1)", b"0", results=[1]) + describe("S"),
        _run("SELECT $1::int AS a, pg_sleep($2)", b"7", b"0", results=[1]) + describe("S"),
    ],
    "session views": [
        parse("SELECT $1::timestamptz, $2::int[]", "s"),
        *_statements(
            """PREPARE p AS SELECT 1 | SET application_name = me | BEGIN
            | DECLARE c BINARY NO SCROLL CURSOR FOR SELECT 2
            | SELECT name, statement, parameter_types::text, from_sql FROM pg_prepared_statements ORDER BY 1
            | SELECT name, statement, is_holdable, is_binary, is_scrollable, creation_time >= now() FROM "pg_cursors"
            | SELECT datname, usename, usesysid, application_name, state, query, wait_event, xact_start = now(), ssl
            FROM PG_STAT_ACTIVITY JOIN pg_stat_ssl USING (pid) WHERE pid = pg_backend_pid()
            | SELECT * FROM pg_timezone_names WHERE name IN ('Asia/Kolkata', 'Etc/GMT+3') ORDER BY 1
            | SELECT count(*) FROM (SELECT a.* FROM pg_am a WHERE a.tableoid = 2601 AND oid = 2
            UNION SELECT * FROM pg_am WHERE oid = 2) x"""
        ),
    ],
    "prepare": [
        *_statements(
            """PREPARE p (bigint, timestamp with time zone) AS SELECT n FROM t WHERE n = $1 AND time > $2 AND unit = $3
            | EXECUTE p (1 + 2, '2025-01-01', lower('BB')) | EXECUTE p (1) | PREPARE p AS SELECT 1 | EXECUTE q"""
        ),
        *(describe("S", "p"), _run("EXECUTE p (NULL, NULL, NULL)"), "DEALLOCATE p", "DEALLOCATE p", "DEALLOCATE ALL"),
    ],
    "copy": [
        *(f"COPY ({ALL}) TO STDOUT {options}" for options in ("", "(FORMAT binary)", "WITH CSV HEADER")),
        *(
            f"COPY (SELECT s, f FROM t ORDER BY n) TO STDOUT {options}"
            for options in (
                "(DELIMITER '|', NULL 'nil', HEADER)",
                "(FORMAT csv, DELIMITER E'\\t', QUOTE '|', ESCAPE '\\', NULL 'plain', FORCE_QUOTE (f))",
                "DELIMITER AS '.' CSV FORCE QUOTE *",
                *("(FORMAT xml)", "(DELIMITER 'ab')", "(DELIMITER 'a')", "(missing 1)", "CSV CSV"),
            )
        ),
        "COPY (SELECT s FROM t ORDER BY n) TO STDOUT CSV",
        _run('COPY (SELECT n FROM t WHERE n > 9) TO STDOUT (FORMAT "binary")'),
    ],
}


def _render(kind: str, body: bytes) -> str:
    """Describe a message without what may differ: the wording of errors, and the table of each column."""
    if kind in "EN":
        return "{kind} {S} {C}".format(kind=kind, **error_fields(body))
    if kind != "T":
        return f"{kind} {repr(body)[1:]}" if body else kind
    columns, rest = [], body[2:]
    while rest:
        name, _, rest = rest.partition(b"\0")
        columns.append((name.decode(), *struct.unpack_from("!6xIhih", rest)))
        rest = rest[18:]
    return f"T {columns}"


def transcript(port: int, name: str) -> str:
    lines = [name]
    with RawClient(port).log_in() as client:
        for step in CONVERSATIONS[name]:
            responses = client.exchange(query(step) if isinstance(step, str) else step + SYNC)
            lines += [f"> {step!r}", *(_render(*response) for response in responses)]
    return "\n".join(lines)


def record() -> None:
    with tempfile.TemporaryDirectory() as directory, real_postgres(Path(directory)) as server:
        with psycopg.connect(server.url("postgres"), autocommit=True) as connection:
            connection.execute("CREATE DATABASE plant")
        with psycopg.connect(server.url("plant")) as connection:
            connection.execute(f"{_POSTGRES_TABLE}; {INSERT}")
            heading = f"Responses of PostgreSQL {connection.info.parameter_status('server_version')}"
        parts = [heading, *(transcript(server.port, name) for name in CONVERSATIONS)]
        RECORDING.write_text("\n\n".join(parts) + "\n", encoding="utf-8")


if __name__ == "__main__":
    record()
