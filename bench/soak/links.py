"""An edge cluster sends to a center cluster over TLS, while the network fails and nodes at both ends are killed.

Meanwhile a client of the edge inserts new and late rows, corrects and deletes rows, and adds a column and a table.
At the end, both ends are exported and compared with DuckDB. Prints progress and a line of JSON. Exits with 1 if the
exports differ, VERIFY LINK finds anything afterwards, the rows of another site have changed, or a node logged an error.
"""

from __future__ import annotations

import argparse
import math
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from threading import Event
from typing import Any

import duckdb

from bench.harness.certificates import make_certificate
from bench.harness.http import metrics
from bench.harness.processes import ROOT, Processes
from bench.harness.relay import Relay
from bench.harness.report import finish_run
from bench.soak.link_changes import DEFINITIONS, TABLES, Changes, SqlClient
from iotdb_cluster.cli.client.connection import Disconnected, RequestRefused

PASSWORD = "north-gw-secret"
FAULT_S = (2, 8)  # the range of a fault's duration, and of the pause after it
SLOW_BYTES_PER_S = 5_000
SETTLE_S_MAX = 60  # for repetitions of a statement that fails
OTHER_ROWS = 100  # of another site, in the same table and for the same meters


def count_differences(edge: Path, center: Path) -> dict[str, int]:
    """Compare two exports of a table as multisets of rows. The center's has the site's name as an extra column."""
    with duckdb.connect() as database:
        sent = database.read_parquet(str(edge))
        received = database.read_parquet(str(center)).filter("site = 'north'").project("* EXCLUDE (site)")
        if dict(zip(sent.columns, sent.types, strict=True)) != dict(zip(received.columns, received.types, strict=True)):
            raise ValueError(f"{edge} and {center} have different columns")
        received = received.project(", ".join(f'"{name}"' for name in sent.columns))
        differences = {"missing": sent.except_(received), "surplus": received.except_(sent)}
        for kind, rows in differences.items():
            for row in rows.limit(5).fetchall() if len(rows) else ():
                print(f"{center.stem}: {kind} {row}", file=sys.stderr)
        return {"rows": len(sent), **{kind: len(rows) for kind, rows in differences.items()}}


class LinkSoak:
    """Two clusters, the relay between them, and their faults."""

    def __init__(self, stack: ExitStack, directory: Path, options: argparse.Namespace) -> None:
        self._directory = directory
        self._options = options
        self._random = random.Random(options.seed)
        self._began = time.monotonic()
        tls: dict[str, Any] = make_certificate(directory)
        self._center = stack.enter_context(
            Processes(directory / "center", options.nodes, rpc_tls_optional="true", **tls)
        )
        self._edge = stack.enter_context(Processes(directory / "edge", options.nodes))
        self._relay = stack.enter_context(closing(Relay([member.web_port for member in self._center.members])))
        self._center_sql = stack.enter_context(closing(SqlClient(self._center.ports)))
        self._edge_sql = stack.enter_context(closing(SqlClient(self._edge.ports)))
        self._changes = Changes(
            stack.enter_context(closing(SqlClient(self._edge.ports))), options.devices, options.seed
        )
        self._faults: list[str] = []

    def _print(self, text: str) -> None:
        print(f"{time.monotonic() - self._began:4.0f} s  {text}", flush=True)

    def set_up(self) -> None:
        for statement in DEFINITIONS:
            self._edge_sql.execute(statement)
        self._changes.write_history()
        self._center_sql.execute(f"CREATE USER north_gw '{PASSWORD}'")
        self._center_sql.execute(
            "CREATE SITE north USER north_gw INTO DATABASE fleet WITH (deletes_per_day=1000000000)"
        )
        self._edge_sql.execute(
            f"CREATE LINK center FOR DATABASE plant TO 'https://127.0.0.1:{self._relay.port}' USER north_gw "
            f"PASSWORD '{PASSWORD}' WITH (ca_file='{self._directory / 'center.pem'}')"
        )
        self._edge_sql.execute("FLUSH LINK center")
        now_ms = time.time_ns() // 1_000_000
        rows = ", ".join(f"({now_ms - 3_600_000 * index}, 'south', 'm{index}', 1.5)" for index in range(OTHER_ROWS))
        self._center_sql.execute(f"INSERT INTO fleet.meters(time, site, meter, kw) VALUES {rows}")
        self._center_sql.close()
        self._edge_sql.close()

    # --- faults -------------------------------------------------------------------------------------------------------

    def _pause(self) -> None:
        time.sleep(min(self._random.uniform(*FAULT_S), 6 * self._options.minutes))

    def _cut_link(self) -> None:
        self._relay.cut()
        self._pause()
        self._relay.is_cut = False

    def _lose_responses(self) -> None:
        self._relay.drops_responses = True
        self._pause()
        self._relay.drops_responses = False

    def _slow_link(self) -> None:
        self._relay.bytes_per_s = SLOW_BYTES_PER_S
        self._pause()
        self._relay.bytes_per_s = math.inf

    def _kill(self, cluster: Processes, numbers: list[int]) -> None:
        for number in numbers:
            cluster.kill(number)
        self._pause()
        cluster.launch(*numbers)
        cluster.wait()

    def _kill_edge_node(self, *, is_sender: bool) -> None:
        members = self._edge.members
        senders = [member for member in members if metrics(member).get('iotdb_raft_leader{group="0"}')]
        candidates = [member for member in members if (member in senders) == is_sender]
        self._kill(self._edge, [self._random.choice(candidates or members).number])

    def _kill_center_node(self, *, is_receiver: bool) -> None:
        port = self._relay.targets[0 if is_receiver else -1]
        if is_receiver:  # the link stays with the next node
            self._relay.targets = [*self._relay.targets[1:], port]
        self._kill(self._center, [member.number for member in self._center.members if member.web_port == port])

    def _all_faults(self) -> dict[str, Callable[[], None]]:
        everyone = list(range(1, self._options.nodes + 1))
        faults: dict[str, Callable[[], None]] = {
            "cut the link": self._cut_link,
            "lose responses": self._lose_responses,
            "kill the sender": lambda: self._kill_edge_node(is_sender=True),
            "kill the receiver": lambda: self._kill_center_node(is_receiver=True),
        }
        if self._options.nodes > 1:
            faults |= {
                "slow the link": self._slow_link,
                "kill another node of the edge": lambda: self._kill_edge_node(is_sender=False),
                "kill another node of the center": lambda: self._kill_center_node(is_receiver=False),
                "kill the edge": lambda: self._kill(self._edge, everyone),
                "kill the center": lambda: self._kill(self._center, everyone),
            }
        return faults

    def run(self) -> None:
        """Inject faults while the edge's rows change. Even the shortest run has each kind of fault once."""
        faults = self._all_faults()
        end = time.monotonic() + 60 * self._options.minutes
        stop = Event()
        with ThreadPoolExecutor(1) as thread:
            changing = thread.submit(self._changes.run, stop)
            try:
                remaining = self._random.sample(list(faults), len(faults))
                while not changing.done() and (remaining or time.monotonic() < end):
                    self._pause()
                    name = remaining.pop() if remaining else self._random.choice(list(faults))
                    self._print(f"{name}; {self._changes.counts.total()} statements so far")
                    self._faults.append(name)
                    faults[name]()
                self._pause()
            finally:
                stop.set()
            changing.result()

    # --- checks -------------------------------------------------------------------------------------------------------

    def _until_done(self, statement: str) -> list[dict[str, Any]]:
        """Repeat a statement at the edge until it succeeds, and return its rows."""
        end = time.monotonic() + SETTLE_S_MAX
        while time.monotonic() < end:
            with suppress(Disconnected, RequestRefused):
                return self._edge_sql.execute(statement)
            time.sleep(0.5)
        return self._edge_sql.execute(statement)

    def _export(self, cluster: Processes, database: str, table: str) -> Path:
        path = self._directory / f"{database}.{table}.parquet"
        arguments = ["export", "-p", str(cluster.ports[-1]), "--database", database, "-o", str(path), table]
        subprocess.run([sys.executable, "-m", "iotdb_cluster", *arguments], cwd=ROOT, check=True, capture_output=True)
        return path

    def report(self) -> dict[str, Any]:
        stopped = time.monotonic()
        self._changes.finish()
        self._until_done("REFRESH MATERIALIZED VIEW plant.hourly")
        self._until_done("FLUSH LINK center")
        flush_s = time.monotonic() - stopped
        tables = {
            table: count_differences(
                self._export(self._edge, "plant", table), self._export(self._center, "fleet", table)
            )
            for table in TABLES
        }
        # VERIFY LINK repairs, so it must come after the exports.
        verified = {row["table_name"]: row["result"] for row in self._until_done("VERIFY LINK center")}
        others = self._center_sql.execute("SELECT count(*) AS n FROM fleet.meters WHERE site <> 'north' AND kw = 1.5")
        errors = [f"edge {line}" for line in self._edge.complaints()]
        errors += [f"center {line}" for line in self._center.complaints()]
        errors += [f"{path} has the link's password" for path in self._logs() if PASSWORD in path.read_text()]
        is_equal = all(table["rows"] and not (table["missing"] or table["surplus"]) for table in tables.values())
        is_verified = verified == dict.fromkeys(TABLES, "EQUAL")
        return {
            "ok": is_equal and is_verified and others == [{"n": OTHER_ROWS}] and not errors,
            "tables": tables,
            "verified": verified,
            "other_site_rows": others[0]["n"],
            "faults": len(self._faults),
            "statements": dict(self._changes.counts),
            "connections": self._relay.connections,
            "link_bytes": self._relay.forwarded_bytes,
            "flush_s": round(flush_s, 1),
            "errors": errors[:5],
        }

    def _logs(self) -> list[Path]:
        return list(self._directory.glob("*/node*/logs/*.log"))


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=3, help="at each end")
    parser.add_argument("--devices", type=int, default=200)
    parser.add_argument("--minutes", type=float, default=10)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--keep", action="store_true", help="keep data and logs even if the run passes")
    options = parser.parse_args(arguments)
    began = time.monotonic()
    directory = Path(tempfile.mkdtemp(prefix="iotdb-links-"))
    print(f"data and logs are in {directory}", flush=True)
    with ExitStack() as stack:
        soak = LinkSoak(stack, directory, options)
        soak.set_up()
        soak.run()
        report = soak.report()
    return finish_run("soak-links", directory, report, seed=options.seed, began=began, keep=options.keep)


if __name__ == "__main__":
    sys.exit(main())
