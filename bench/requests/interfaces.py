"""The CPU time of `executemany`, of an ASOF join of few events and of the shell's printing, each beside a peer's."""

import argparse
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import duckdb
import psycopg

from bench.harness.launcher import this_server
from bench.harness.measuring import settle
from bench.harness.peers import free_port
from bench.harness.postgres import real_postgres
from bench.harness.report import print_heading, print_result, print_row
from bench.harness.resources import cpu_ms
from bench.harness.thrift import Session

TARGETS = {"executemany": 3, "asof": 2, "shell": 3}
FIELDS = "f0 {0}, f1 {0}, f2 {0}, f3 {0}, state TEXT, note TEXT"
# A row for each of 100 devices and each minute. Every hundredth is followed by an event.
ROWS = """CREATE TABLE t AS SELECT TIMESTAMPTZ '2026-01-01 00:00:00+00' + to_minutes(i // 100) AS time,
    's' || i % 10 AS site, 'm' || i % 100 AS device, {},
    ['run', 'idle', 'fault', 'off'][(i // 5000 + i) % 4 + 1] AS state,
    'order ' || hash(i) % 1000000 AS note FROM range({}) r(i)"""
VALUE = "round(i % 70 + 5 * sin(i / 20000 + {0}) + hash(i, {0}) % 100 / 100, 2) AS f{0}"
EVENTS = "SELECT time + INTERVAL '7 seconds' AS time, device, f0 AS code FROM t WHERE note LIKE '%77'"
ASOF = "SELECT count(*), round(sum(r.f0)) FROM e ASOF JOIN t r ON e.device = r.device AND e.time >= r.time"


def children_ms() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return 1000 * (usage.ru_utime + usage.ru_stime)


def cost_ms(clock: Callable[[], float], work: Callable[[], object], rounds: int) -> float:
    """Return the least time that a clock measures for the work."""
    costs = []
    for _ in range(rounds):
        before = clock()
        work()
        costs.append(clock() - before)
    return min(costs)


def insert_ms(connection: psycopg.Connection, pid: int, rows: list[tuple[object, ...]], table: str) -> float:
    def insert() -> None:
        with connection.transaction():
            connection.cursor().executemany(f"INSERT INTO {table} VALUES ({', '.join(['%s'] * 9)})", rows)

    cost = cost_ms(partial(cpu_ms, pid), insert, 1)
    assert connection.execute(f"SELECT count(*) FROM {table}").fetchone() == (len(rows),)
    return cost


def postgres_insert_ms(directory: Path, rows: list[tuple[object, ...]]) -> float:
    directory.chmod(0o755)
    with real_postgres(directory / "postgres") as server, psycopg.connect(server.url(), autocommit=True) as peer:
        keys = "time timestamptz, site text, device text, PRIMARY KEY (site, device, time)"
        peer.execute(f"CREATE TABLE many ({keys}, {FIELDS.format('float8')})")
        return insert_ms(peer, peer.info.backend_pid, rows, "many")


def measure(directory: Path, options: argparse.Namespace) -> dict[tuple[str, str], tuple[float, float]]:
    """Return our cost and the peer's, by part and label."""
    costs = {}
    port = free_port()
    duck = duckdb.connect(config={"threads": 1})
    duck.execute(ROWS.format(", ".join(map(VALUE.format, range(4))), options.rows))
    duck.execute(f"CREATE TABLE e AS {EVENTS}; COPY t TO '{directory}/t.csv'")
    with (
        this_server(enable_postgres_port="true", postgres_port=port) as server,
        closing(Session(server.ports[0])) as root,
    ):
        tables = [f"CREATE TABLE {name} (site TAG, device TAG, {FIELDS.format('DOUBLE')})" for name in ("t", "many")]
        for sql in "SET SQL_DIALECT = TABLE", "CREATE DATABASE d", "USE d", *tables:
            root.execute(sql)
        root.execute("CREATE TABLE e (device TAG, code DOUBLE)")
        with psycopg.connect(f"postgresql://root:root@127.0.0.1:{port}/d", autocommit=True) as link:
            with link.cursor().copy("COPY t FROM STDIN CSV HEADER") as copy:
                copy.write((directory / "t.csv").read_bytes())
            link.execute(f"INSERT INTO e {EVENTS}")
            root.execute("FLUSH")
            settle(server.pids, 1)
            if "asof" in options.parts:
                assert link.execute(ASOF).fetchall() == duck.execute(ASOF).fetchall()
                ours = cost_ms(partial(cpu_ms, *server.pids), lambda: root.execute(ASOF), options.rounds)
                peer = cost_ms(lambda: 1000 * time.process_time(), lambda: duck.sql(ASOF).fetchall(), options.rounds)
                costs["asof", "ASOF JOIN, to DuckDB"] = ours, peer
            if "executemany" in options.parts:
                rows = link.execute(f"SELECT * FROM t ORDER BY time LIMIT {options.rows // 20}").fetchall()
                ours = insert_ms(link, server.pids[0], rows, "many")
                costs["executemany", "executemany, to PostgreSQL"] = ours, postgres_insert_ms(directory, rows)

        def tool_ms(*words: str) -> float:
            command = [sys.executable, "-m", "iotdb_cluster", *words, "--database", "d", "-p", str(server.ports[0])]
            run = partial(subprocess.run, command, stdout=subprocess.DEVNULL, check=True)
            return cost_ms(children_ms, run, options.rounds)

        if "shell" in options.parts:
            peer = tool_ms("export", "t", "-o", f"{directory}/out.csv")
            for style in "table", "csv", "json", "vertical":
                costs["shell", f"{style}, to export"] = tool_ms("sql", "--format", style, "-e", "SELECT * FROM t"), peer
    return costs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=TARGETS, default=list(TARGETS))
    parser.add_argument("--rows", type=int, default=1_000_000, help="executemany inserts a twentieth of them")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    began = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="iotdb-bench-") as directory:
        costs = measure(Path(directory), options)
    print_heading("CPU ms", "here", "peer", "ratio")
    ratios = {key: round(ours / peer, 2) for key, (ours, peer) in costs.items()}
    for (part, label), ratio in ratios.items():
        print_row(label, *costs[part, label], ratio, missed=ratio > TARGETS[part])
    is_met = all(ratio <= TARGETS[part] for (part, _), ratio in ratios.items())
    figures = {"ok": is_met, "ratios": {label: ratio for (_, label), ratio in ratios.items()}}
    return print_result("bench-interfaces", began, figures)


if __name__ == "__main__":
    sys.exit(main())
