"""`iotdb migrate` between two real nodes. The source speaks the dialects of 0.12, 0.13 and 2.0."""

import socket
import struct
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import Disconnected, RequestRefused, ServerConnection
from iotdb_cluster.cli.client.result_blocks import decode_ts_block
from iotdb_cluster.cli.main import main
from iotdb_cluster.cli.migrate import batches, sync
from iotdb_cluster.dialects import DIALECTS_BY_NAME
from tests.cli.migrate import workload
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

rows = workload.rows
Migrate = Callable[..., tuple[int, str]]


def start_node(directory: Path) -> Iterator[ServerConnection]:
    with Processes(directory, nodes=1) as node, workload.connect("127.0.0.1", node.ports[0]) as connection:
        yield connection
    assert node.complaints() == []


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerConnection]:
    yield from start_node(tmp_path_factory.mktemp("source"))


@pytest.fixture(scope="module")
def target(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerConnection]:
    yield from start_node(tmp_path_factory.mktemp("target"))


@pytest.fixture
def migrate(
    source: ServerConnection, target: ServerConnection, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> Migrate:
    def run(*options: str) -> tuple[int, str]:
        servers = ["--from", f"127.0.0.1:{source.port}", "-p", str(target.port), "--retry-seconds", "5"]
        try:
            code = main(["migrate", *servers, "--state", str(tmp_path / "state"), *options])
        except SystemExit as ended:
            code = int(ended.code)
        return code, "".join(capsys.readouterr())

    return run


def execute(connection: ServerConnection, *statements: str) -> None:
    for statement in statements:
        connection.execute(statement)


def fail_call(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, number: int, error: BaseException) -> None:
    method, calls = getattr(owner, name), iter(range(1, 10**9))

    def failing(*arguments: Any, **keywords: Any) -> Any:
        if next(calls) == number:
            raise error
        return method(*arguments, **keywords)

    monkeypatch.setattr(owner, name, failing)


def test_interrupted_migration_resumes_and_copies_read_only_source(
    source: ServerConnection,
    target: ServerConnection,
    migrate: Migrate,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
) -> None:
    workload.fill(source, 20_000)
    execute(source, "CREATE USER both 'source-pw'", "GRANT READ_DATA ON root.** TO USER both", "SET SYSTEM TO READONLY")
    execute(target, "CREATE USER both 'target-pw'")
    paths = [word for name in ("site", "meters", "codecs", "fleet") for word in ("--path", f"root.{name}")]
    points = sum(sum(rows(source, f"SELECT count(**) FROM {path}")[0]) for path in paths[1::2])
    try:
        code, output = migrate(*paths, "--dry-run")
        assert (code, rows(target, "SHOW DATABASES root.fleet")) == (0, [])
        assert f"{points:,} points to copy" in output
        monkeypatch.setattr(sync, "RANGE_POINTS_MAX", 20_000)
        monkeypatch.setattr(batches, "SEPARATE_QUERY_POINTS_MIN", 5_000)
        fail_call(monkeypatch, batches.DeviceBatch, "write", 3, KeyboardInterrupt())
        assert migrate(*paths)[0] == 130
        fail_call(monkeypatch, ServerConnection, "receive", 40, Disconnected("the network failed"))
        code, output = migrate(*paths)
    finally:
        execute(source, "SET SYSTEM TO RUNNING")
    assert (code, (tmp_path / "state").exists()) == (0, False), output
    assert "Resuming" in output
    assert "Not copied: password of user anna" in output
    assert workload.differences(source, target, schema=True) == []
    for password in ("secret-1843", "anna", ""):
        with pytest.raises(RequestRefused):
            workload.connect("127.0.0.1", target.port, "anna", password)
    with workload.connect("127.0.0.1", target.port, "both", "target-pw"):
        assert rows(target, "LIST PRIVILEGES OF USER both") == []
    code, output = migrate(*paths)
    assert (code, f"{points:,} points were already on the target" in output) == (0, True), output


def test_repeated_migration_copies_changes_incrementally(
    source: ServerConnection, target: ServerConnection, migrate: Migrate, monkeypatch: pytest.MonkeyPatch
) -> None:
    options, query = ("--path", "root.live", "--no-users"), "SELECT a FROM root.live.* ALIGN BY DEVICE"
    values = ", ".join(f"({10 * row}, {row})" for row in range(200))
    execute(source, *(f"INSERT INTO root.live.d{device}(time, a) VALUES {values}" for device in range(4)))
    assert migrate(*options)[0] == 0
    execute(
        source,
        "INSERT INTO root.live.d0(time, a) VALUES (5000, 1)",
        "INSERT INTO root.live.d1(time, a) VALUES (15, 1)",
        "INSERT INTO root.live.new(time, a) VALUES (1, 1)",
        "ALTER TIMESERIES root.live.d0.a UPSERT ALIAS=b TAGS('k'='v')",
    )
    monkeypatch.setattr(sync, "RECOPY_POINTS_MAX", 20)
    code, output = migrate(*options, "--quick")
    assert (code, rows(target, query)) == (0, rows(source, query))
    assert int(output.split(" points copied")[0].split()[-1]) < 30
    assert rows(target, "SHOW TIMESERIES root.live.d0.a") == rows(source, "SHOW TIMESERIES root.live.d0.a")
    execute(source, "INSERT INTO root.live.d2(time, a) VALUES (20, -1)", "DELETE FROM root.live.d3.a WHERE time = 30")
    code, output = migrate(*options)
    assert (code, rows(target, "SELECT a FROM root.live.d2 WHERE time = 20")) == (1, [(20, -1.0)])
    assert "Failed: points of root.live.d3.a" in output
    assert rows(target, "SELECT count(a) FROM root.live.d3") == [(200,)]
    assert (migrate(*options, "--delete")[0], rows(target, query)) == (0, rows(source, query))


@pytest.mark.parametrize("version", ["0.12", "0.13"])
def test_migrate_copies_from_0_12_and_0_13_sources(
    source: ServerConnection, target: ServerConnection, migrate: Migrate, version: str
) -> None:
    database, user = f"root.old{version[2:]}", f"user{version[2:]}"
    execute(
        source,
        f"CREATE TIMESERIES {database}.d.s(speed) FLOAT TAGS('k'='a\"b')",
        f"INSERT INTO {database}.d(time, s, t) VALUES (1, 1.5, 'x'), (2, 2.5, null)",
        f"INSERT INTO {database}.d.inner(time, s) VALUES (3, true)",
        f"INSERT INTO {database}.e(time, s, t) VALUES (4, 1, 'y')",
        f"INSERT INTO {database}.e.below(time, s, u) VALUES (5, 2, true)",
        f"INSERT INTO {database}.`a-b`(time, t) VALUES (6, 'z')",
        f"SET TTL TO {database} 3153600000000",
        f"CREATE USER {user} 'password'",
    )
    with closing(source.open_another(DIALECTS_BY_NAME["0.12"])) as old:
        execute(old, f"GRANT USER {user} PRIVILEGES 'READ_TIMESERIES' ON {database}")
    code, output = migrate("--source-version", version, "--path", database)
    assert code == 0, output
    for query in (f"SELECT ** FROM {database}", f"SHOW TIMESERIES {database}.**", f"SHOW DEVICES {database}.**"):
        assert rows(target, query) == rows(source, query)
    execute(target, f"ALTER USER {user} SET PASSWORD 'unlocked'")
    with workload.connect("127.0.0.1", target.port, user, "unlocked") as session:
        assert rows(session, f"SELECT s FROM {database}.d") == [(1, 1.5), (2, 2.5)]


def test_migrate_copies_table_rows_schema_and_privileges(
    source: ServerConnection, target: ServerConnection, migrate: Migrate
) -> None:
    old, new = (server.open_another(server.dialect, tables=True) for server in (source, target))
    with closing(old), closing(new):
        execute(
            old,
            "CREATE DATABASE works",
            "USE works",
            'CREATE TABLE pumps (site TAG, "a b" TAG, model ATTRIBUTE, flow DOUBLE, day DATE) WITH (TTL=3153600000000)',
            "INSERT INTO pumps VALUES (1, 'a', '1', 'm1', 1.5, '2024-02-29'), (2, 'a', '1', 'm1', null, null)",
            "INSERT INTO pumps(time, site, flow) VALUES (1, 'b', 2.5), (1, '', 3.5), (1, null, 4.5)",
            "CREATE USER fitter 'secret-1843'",
            "GRANT SELECT ON TABLE works.pumps TO USER fitter",
        )
        queries = ["SELECT * FROM works.pumps", "DESC works.pumps", "SHOW TABLES FROM works"]
        queries.append("LIST PRIVILEGES OF USER fitter")
        for options in ((), ("--delete",)):
            code, output = migrate("--path", "works", *options)
            assert code == 0, output
            assert [set(rows(new, query)) for query in queries] == [set(rows(old, query)) for query in queries]
            execute(old, "DELETE FROM pumps WHERE site = 'b'", "UPDATE pumps SET model = 'm2' WHERE site = 'a'")


@pytest.fixture
def tables(
    source: ServerConnection, target: ServerConnection, request: pytest.FixtureRequest, migrate: Migrate
) -> Iterator[Any]:
    """Migrate a new database. Yield table sessions on both servers and a function that repeats the migration."""
    database = request.node.name[:60]
    old, new = (server.open_another(server.dialect, tables=True) for server in (source, target))

    def run(*options: str, code: int = 0) -> str:
        result, output = migrate("--path", database, "--no-users", *options)
        assert result == code, output
        return output.replace(database, "db")

    with closing(old), closing(new):
        execute(
            old,
            f"CREATE DATABASE {database}",
            f"USE {database}",
            "CREATE TABLE t (k TAG, ts TIMESTAMP TIME, a ATTRIBUTE, v INT32, w INT32)",
            "INSERT INTO t(ts, k, a, v, w) VALUES (1, 'it''s', 'x', 1, 1), (2, '', 'y', 2, 2), (3, null, 'z', 3, 3)",
            "CREATE TABLE untagged (a ATTRIBUTE, v INT32)",
            "INSERT INTO untagged VALUES (1, 'x', 1)",
        )
        assert "Only on the target" not in run()
        execute(new, f"USE {database}")
        yield old, new, run


def test_migrate_keeps_name_of_time_column(tables: Any) -> None:
    old, new, run = tables
    assert rows(new, "DESC t") == rows(old, "DESC t")
    execute(new, "DROP TABLE t", "CREATE TABLE t (k TAG)", "INSERT INTO t VALUES (9, '')")
    assert "time column db.t.ts: the target has time" in run("--delete")
    assert rows(new, "SELECT time, v FROM t ORDER BY 1") == [(1, 1), (2, 2), (3, 3)]


def test_migrate_lists_comments_and_devices_without_rows(tables: Any) -> None:
    old, _, run = tables
    assert "Not copied" not in run()
    execute(old, "INSERT INTO t(ts, k, a, v) VALUES (4, 'idle', 'q', 4)", "DELETE FROM t WHERE ts = 4")
    execute(old, "COMMENT ON TABLE t IS 'pumps'", "COMMENT ON COLUMN t.v IS 'volts'", "COMMENT ON COLUMN t.k IS 'key'")
    output = run()
    assert "Not copied: attributes of 1 device of db.t" in output
    assert "Not copied: comment on table db.t" in output
    assert "Not copied: comments on columns of db.t: k, v" in output


def test_migrate_updates_attributes_without_copying_rows(tables: Any) -> None:
    old, new, run = tables
    execute(old, "UPDATE t SET a = null WHERE a != 'y'", "UPDATE untagged SET a = null")
    assert "--delete clears it" in run(code=1)
    assert rows(new, "SELECT count(a) FROM t") == [(3,)]
    execute(old, "UPDATE t SET a = 'new' WHERE k = ''")
    assert "\n0 points copied" in run("--delete", "--quick")
    assert rows(new, "SELECT a FROM t ORDER BY ts") == [(None,), (b"new",), (None,)]
    assert rows(new, "SELECT a, v FROM untagged") == [(None, 1)]


def test_migrate_deletes_devices_only_without_time_filter(tables: Any) -> None:
    old, new, run = tables
    many = ", ".join(f"(1, 'd{number}')" for number in range(120))
    execute(new, f"INSERT INTO t(ts, k) VALUES {many}")
    execute(old, "DELETE DEVICES FROM t WHERE a != 'y'")
    assert "and 102 more" in run("--delete", "--since", "2")
    assert rows(new, "SELECT count(*) FROM t WHERE ts = 1") == [(121,)]
    assert "Only on the target" not in run("--delete")
    assert rows(new, "SHOW DEVICES FROM t") == [(b"", b"y")]


def test_migrate_reports_and_keeps_tables_and_columns_dropped_on_source(tables: Any) -> None:
    old, new, run = tables
    execute(old, "DROP TABLE untagged", "ALTER TABLE t DROP COLUMN w")
    output = run("--delete")
    assert "Only on the target: tables: db.untagged;" in output
    assert "Only on the target: columns: db.t.w;" in output
    execute(old, "DELETE FROM t WHERE ts = 2")
    assert "only the target has the column w" in run("--delete", code=1)
    assert rows(new, "SELECT count(w) FROM t") + rows(new, "SELECT v FROM untagged") == [(3,), (1,)]
    execute(new, "DROP TABLE untagged", "ALTER TABLE t DROP COLUMN w")
    assert "Only on the target" not in run("--delete")
    assert rows(new, "SELECT v FROM t ORDER BY ts") == [(1,), (3,)]


def test_migrate_reports_series_and_databases_dropped_on_source(
    source: ServerConnection, target: ServerConnection, migrate: Migrate
) -> None:
    execute(source, *(f"INSERT INTO root.gone{number}.d(time, a, b) VALUES (1, 1, 2)" for number in (1, 2)))
    options = "--path", "root.gone*", "--no-users", "--delete"
    assert "Only on the target" not in migrate(*options)[1]
    execute(source, "DELETE TIMESERIES root.gone1.d.b", "DROP DATABASE root.gone2")
    code, output = migrate(*options)
    assert "Only on the target: series: root.gone1.d.b;" in output
    assert "Only on the target: databases: root.gone2;" in output
    assert (code, rows(target, "SELECT b FROM root.gone1.d, root.gone2.d")) == (0, [(1, 2.0, 2.0)])


def test_migrate_applies_filters_and_reports_type_and_ttl_conflicts(
    source: ServerConnection, target: ServerConnection, migrate: Migrate
) -> None:
    now = int(time.time()) * 1_000
    values = f"({now - 1}, 1, 1, 1), ({now}, 2, 2, 2), ({now + 5}, 3, 3, 3)"
    execute(source, *(f"INSERT INTO root.part.{device}(time, a, b, c) VALUES {values}" for device in ("d1", "d2", "x")))
    execute(source, "SET TTL TO root.part.** 3600000")
    execute(target, "CREATE TIMESERIES root.part.d2.a BOOLEAN", "INSERT INTO root.part.own(time, a) VALUES (1, 1)")
    since = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(now // 1_000))
    paths = "--path", "root.part.d*.a", "--path", "root.part.d2.b"
    code, output = migrate(*paths, "--since", since, "--until", str(now + 5), "--no-users")
    assert code == 1
    assert "root.part.d2.a: it is DOUBLE, but BOOLEAN on the target" in output
    assert "would also expire series that only the target has" in output
    assert rows(target, "SELECT ** FROM root.part") == [(1, None, None, None, 1.0), (now, 2.0, None, 2.0, None)]


def test_migrate_lists_lossy_compression(source: ServerConnection, migrate: Migrate) -> None:
    execute(source, "CREATE TIMESERIES root.lossy.d.exact DOUBLE")
    assert "LOSS" not in migrate("--path", "root.lossy")[1]
    execute(source, "CREATE TIMESERIES root.lossy.d.v WITH DATATYPE=DOUBLE, 'LOSS'='SDT', 'COMPDEV'='2'")
    assert "Not copied: property LOSS of 1 series of root.lossy" in migrate("--path", "root.lossy")[1]


def test_migrate_reports_checksum_mismatch(
    source: ServerConnection, migrate: Migrate, monkeypatch: pytest.MonkeyPatch
) -> None:
    execute(source, "INSERT INTO root.swap.d(time, a, b) VALUES (1, 1, 5), (2, 2, 5)")
    request_of = batches.split_rows

    def swap_rows(tablet: Any) -> Any:
        tablet.times = tablet.times[::-1]
        return request_of(tablet)

    monkeypatch.setattr(batches, "split_rows", swap_rows)
    code, output = migrate("--path", "root.swap", "--no-users")
    assert (code, output.count("Failed")) == (1, 1)
    assert "root.swap.d.a from 1 to 2: the checksums differ" in output


def test_migrate_rejects_invalid_arguments(migrate: Migrate, tmp_path: Path) -> None:
    assert migrate("--from", "nowhere")[0] == migrate("--since", "soon")[0] == 1
    assert "add --visible-only" in migrate("--from-user", "anna")[1]
    assert "add --visible-only" not in migrate("--from-user", "anna", "--visible-only")[1]
    assert "0.11 is not supported" in migrate("--source-version", "0.11")[1]
    assert "matches nothing" in migrate("--path", "root.absent", "--no-users")[1]
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        assert migrate("--from", f"127.0.0.1:{unused.getsockname()[1]}")[0] == 2
    (tmp_path / "state").write_text("notes " * 100)
    assert (migrate()[0], (tmp_path / "state").read_text()) == (1, "notes " * 100)


def test_tsblock_decoder_expands_run_length_encoded_column() -> None:
    block = struct.pack(">iBi2B", 1, 5, 2, 2, 4) + struct.pack(">B2q", 0, 7, 8) + struct.pack(">BBi", 3, 0, 2) + b"ab"
    times, (column,) = decode_ts_block(block)
    assert (times.tolist(), column.tolist()) == ([7, 8], [b"ab", b"ab"])
