"""Random queries on random data with late writes, deletes and flushes: real clusters against the naive models.

    python -m tests.query.agree [--queries N] [--seed S] [--every-port] [--fleets] [--precision ms|us|ns]

starts one node, three nodes with all data on each, and four nodes with one copy; the latter two shard even small
databases by device. It runs the same random scripts on all, by turns as a 0.12 client and as a current one, and
compares each result with the model's and the clusters' results with each other: they must be equal, except that sums
and averages may differ by one unit in the last place. Every fifth script is a fleet of up to 300 devices.
`--every-port` queries each node. The last line is a JSON object; the exit code is 0 only if all agreed.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from operator import methodcaller
from pathlib import Path
from typing import Any

from tests.query.fleet_scripts import FleetScript, Records
from tests.query.model import Query, Refused, Row, float32
from tests.query.scripts import Change, Script
from tests.query.tree_scripts import TreeScript
from tests.simulator.thresholds import draw_thresholds
from tests.support.processes import Processes
from tests.support.replay import Case, TranscriptSession, same
from tests.support.tuned_nodes import tuned

HOST = "127.0.0.1"
QUERIES_PER_SCRIPT = 100  # queries of one database
FLEET_EVERY = 5  # every fifth database is a fleet
BATCHES = 4  # changes of one database
SHARDS = {"partition_shards": 5, "shard_min_devices": 2}  # more shards than groups, all on every node
SHOWN_MAX = 5
SHOW_EVERY = 5  # every so many queries one is a SHOW or COUNT
REPEAT_SHARE = 0.25  # the share of other queries that are repeated later, to exercise the result cache


class Disagreement(Exception):
    """Two results that should be equal differ."""


def parse_result(lines: list[str]) -> list[Row]:
    """Parse the lines of a result into a header and rows of typed cells."""
    if lines[0].startswith("error"):
        raise Refused(int(lines[0].split()[1]))
    header = [] if lines[0] == "(no columns)" else lines[0].split(" | ")
    kinds = [cell.rpartition(":")[2] for cell in header]
    return [header, *([*map(cell_of, kinds, line.split(" | "))] for line in lines[1:])]


def cell_of(kind: str, text: str) -> Any:
    if text == "null":
        return None
    if kind == "TEXT":
        return json.loads(text)
    if kind == "BOOLEAN":
        return text == "true"
    if kind == "FLOAT":  # printed with the fewest digits that identify the FLOAT
        return float32(float(text))
    return int(text) if kind.startswith("INT") else float(text)


def same_cell(expected: Any, actual: Any) -> bool:
    if isinstance(expected, float) and isinstance(actual, float):
        if math.isnan(expected) or math.isnan(actual):
            return math.isnan(expected) and math.isnan(actual)
        return math.isclose(expected, actual, rel_tol=1e-11, abs_tol=1e-9)
    return type(expected) is type(actual) and bool(expected == actual)


def same_last(expected: Row, actual: Row) -> bool:
    """Compare two rows of a LAST result, in which the server formats the value as a string."""
    time_, name, value, kind = expected
    text = json.dumps(actual[2]) if kind == "TEXT" else str(actual[2])
    parsed_value = cell_of(kind, text.replace("Infinity", "inf"))
    return [time_, name, kind] == [actual[0], actual[1], actual[3]] and same_cell(value, parsed_value)


def compare_with_model(query: Query, expected: list[Row] | int, lines: list[str]) -> None:
    try:
        actual: list[Row] | int = parse_result(lines)
    except Refused as refusal:
        actual = refusal.code
    if isinstance(expected, int) or isinstance(actual, int):
        if expected != actual:
            raise Disagreement(f"model {describe_result(expected)}\nserver {describe_result(actual)}")
        return
    same = same_last if query.kind == "last" else lambda a, b: len(a) == len(b) and all(map(same_cell, a, b))
    if expected[0] != actual[0] or len(expected) != len(actual) or not all(map(same, expected[1:], actual[1:])):
        wrong = [f"  {a}\n  {b}" for a, b in zip(expected[1:], actual[1:], strict=False) if not same(a, b)][:SHOWN_MAX]
        heads = "" if expected[0] == actual[0] else f"\n  {expected[0]}\n  {actual[0]}"
        raise Disagreement(f"model {len(expected)} lines, server {len(actual)}{heads}\n" + "\n".join(wrong))


def describe_result(result: list[Row] | int) -> str:
    return f"error {result}" if isinstance(result, int) else f"{len(result) - 1} rows {result[:2]}"


def compare_list(lines: list[str], columns: list[int], rows: list[Row] | int) -> None:
    """Compare the given columns of a SHOW or COUNT result with the expected rows, in any order."""
    try:
        actual: list[Row] | int = [[row[index] for index in columns] for row in parse_result(lines)[1:]]
    except Refused as refusal:
        actual = refusal.code
    if isinstance(actual, int) or isinstance(rows, int):
        if actual != rows:
            raise Disagreement(f"model {rows}\nserver {actual}")
    elif sorted(actual) != sorted(rows):
        raise Disagreement(f"model {sorted(rows)[:6]}\nserver {sorted(actual)[:6]}")


def compare_servers(single: list[str], other: list[str]) -> None:
    if single == other:
        return
    if len(single) != len(other) or single[0] != other[0]:
        raise Disagreement(f"one node {single[:3]}\ncluster  {other[:3]}")
    sums = [name.lower().startswith(("sum(", "avg(")) for name in single[0].split(" | ")]
    for left, right in zip(single[1:], other[1:], strict=True):
        for is_sum, a, b in zip(sums, left.split(" | "), right.split(" | "), strict=True):
            if a != b and not (is_sum and "null" not in (a, b) and abs(float(a) - float(b)) <= math.ulp(float(a))):
                raise Disagreement(f"one node {left}\ncluster  {right}")


class Server:
    """One client session to each node of a cluster."""

    def __init__(self, ports: list[int], **settings: str) -> None:
        self.peers = [TranscriptSession(HOST, port, settings) for port in ports]

    def say(self, changes: list[str | Records], index: int) -> None:
        """Send statements and insertRecords requests one by one."""
        peer = self.peers[index % len(self.peers)]
        for change in changes:
            if isinstance(change, Records):
                status = peer.client.insertRecords(peer.types.TSInsertRecordsReq(peer.session, *vars(change).values()))
                if status.code != 200:
                    raise Disagreement(f"insertRecords: {status.code} {status.message}")
            elif (result := peer.run_sql(change)) != ["ok"]:
                raise Disagreement(f"{change}: {result}")

    def apply(self, change: Change, index: int) -> None:
        peer = self.peers[index % len(self.peers)]
        types = peer.types
        if change.statements:
            request = types.TSExecuteBatchStatementReq(peer.session, change.statements)
            status = peer.client.executeBatchStatement(request)
            if status.code != 200:
                bad = [(s, c.code, c.message) for s, c in zip(change.statements, status.subStatus or [], strict=False)]
                raise Disagreement(f"{status.code}: {[outcome for outcome in bad if outcome[1] != 200][:3]}")
        for device, instant, names, literals in change.rows:
            plain = [text[1:-1] if text.startswith("'") else text for text in literals]
            request = types.TSInsertStringRecordReq(peer.session, device, names, plain, instant)
            status = peer.client.insertStringRecord(request)
            if status.code != 200:
                raise Disagreement(f"insert at {instant}: {status.code} {status.message}")

    def close(self) -> None:
        for peer in self.peers:
            peer.close()


def on_each[T](servers: Sequence[Any], call: Callable[[Any], T]) -> list[T]:
    """Call each cluster on its own thread, since the clusters are independent; return the results in order."""
    with ThreadPoolExecutor(len(servers)) as pool:
        return list(pool.map(call, servers))


def query_all(peers: list[list[TranscriptSession]], text: str) -> list[list[str]]:
    """Run a statement in every session and return the results. `peers` are grouped by cluster."""
    return [lines for cluster in on_each(peers, lambda own: [peer.run_sql(text) for peer in own]) for lines in cluster]


def run_script(seed: int, clusters: list[list[int]], queries: int, every_port: bool, precision: str) -> int:
    """Run a random script as a 0.12 client and return the number of queries. Raise Disagreement on a wrong result."""
    script = Script(seed, precision)
    servers = [Server(ports, zone=script.tz) for ports in clusters]
    random = script.random
    text = "setting up"
    done = 0
    known_queries: list[Query] = []
    try:
        begun = script.begin()
        on_each(servers, methodcaller("apply", begun, 0))
        for batch in range(BATCHES):
            change = script.change()
            flush = random.random() < 0.6
            on_each(servers, methodcaller("apply", change, batch))
            if flush:
                query_all([server.peers[:1] for server in servers], "FLUSH")
            for number in range(queries // BATCHES):
                if number % SHOW_EVERY == 0:
                    text, columns, rows = script.show()
                    for lines in query_all([server.peers for server in servers], text):
                        compare_list(lines, columns, rows)
                    done += 1
                    continue
                if known_queries and random.random() < REPEAT_SHARE:
                    query = random.choice(known_queries)
                else:
                    query = script.query()
                    known_queries.append(query)
                text = query.sql
                try:
                    expected: list[Row] | int = script.model.evaluate(query)
                except Refused as refusal:
                    expected = refusal.code
                sessions = [server.peers if every_port else [random.choice(server.peers)] for server in servers[1:]]
                first, *others = query_all([servers[0].peers[:1], *sessions], text)
                compare_with_model(query, expected, first)
                plain = [line for line in first if not line.startswith("# ")]
                for lines in others:
                    compare_servers(plain, [line for line in lines if not line.startswith("# ")])
                done += 1
        on_each(servers, methodcaller("apply", script.end(), 0))
    except Disagreement as error:
        raise Disagreement(f"seed {seed}, query {done} of it, zone {script.tz}: {text}\n{error}") from None
    finally:
        for server in servers:
            server.close()
    return done


def first_difference(model: list[str], server: list[str]) -> str:
    line = next((number for number, (a, b) in enumerate(zip(model, server, strict=False)) if a != b), 0)
    sides = [f"{name} {len(lines)} lines {lines[line:][:9]}" for name, lines in (("model ", model), ("server", server))]
    return "\n".join([f"from line {line}:", *sides])


def run_tree_script(script: TreeScript, clusters: list[list[int]], queries: int, every_port: bool) -> int:
    """Run a random script as a 1.0+ client and return the number of queries. Raise Disagreement on a wrong result."""
    servers = [Server(ports, version="V_1_0") for ports in clusters]
    text, done = "setting up", 0
    try:
        begun = script.begin()
        on_each(servers, methodcaller("say", begun, 0))
        for batch in range(BATCHES):
            change, flush = script.change(), script.chance(0.6)
            on_each(servers, methodcaller("say", [*change, "FLUSH"] if flush else change, batch))
            for _ in range(queries // BATCHES):
                case = script.next_case()
                text = case.sql
                wanted = Case(0, text, case.want, frozenset(["unordered"] if case.unordered else []))
                sessions = [server.peers if every_port else [script.random.choice(server.peers)] for server in servers]
                for actual in query_all(sessions, text):
                    if not same(wanted, actual):
                        raise Disagreement(first_difference(wanted.want, actual))
                    wanted = replace(wanted, want=actual)
                done += 1
        on_each(servers, methodcaller("say", script.end(), 0))
    except Disagreement as error:
        raise Disagreement(f"seed {script.seed}, query {done} of it, as a later client: {text}\n{error}") from None
    finally:
        for server in servers:
            server.close()
    return done


def run(
    clusters: list[list[int]],
    queries: int,
    seed: int,
    every_port: bool,
    precision: str = "ms",
    fleet_every: int = FLEET_EVERY,
) -> tuple[int, str]:
    """Run random scripts. Return the number of matching queries, and the first disagreement or an empty string."""
    done, index = 0, 0
    while done < queries:
        try:
            script_seed = seed * 1_000_000 + index
            if index % fleet_every == fleet_every - 1:
                done += run_tree_script(FleetScript(script_seed, precision), clusters, QUERIES_PER_SCRIPT, every_port)
            elif index % 2:
                done += run_tree_script(TreeScript(script_seed, precision), clusters, QUERIES_PER_SCRIPT, every_port)
            else:
                done += run_script(script_seed, clusters, QUERIES_PER_SCRIPT, every_port, precision)
        except Disagreement as error:
            return done, str(error)
        index += 1
        if index % 10 == 0:
            print(f"{done} queries agreed", flush=True)
    return done, ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queries", type=int, default=20_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--every-port", action="store_true")
    parser.add_argument("--precision", choices=("ms", "us", "ns"), default="ms", help="of the clusters' timestamps")
    parser.add_argument("--fleets", action="store_true", help="only run scripts of fleets")
    options = parser.parse_args()
    began = time.monotonic()
    with (
        tempfile.TemporaryDirectory() as scratch,
        Processes(Path(scratch) / "one", 1, 1, timestamp_precision=options.precision) as single,
        tuned(
            Processes(Path(scratch) / "three", 3, 3, timestamp_precision=options.precision, **SHARDS),
            draw_thresholds(options.seed, share=0.6),
        ) as three,
        tuned(
            Processes(Path(scratch) / "four", 4, 1, timestamp_precision=options.precision, shard_min_devices=1),
            draw_thresholds(f"four/{options.seed}"),
        ) as four,
    ):
        ports = [single.ports, three.ports, four.ports]
        fleet_every = 1 if options.fleets else FLEET_EVERY
        done, wrong = run(ports, options.queries, options.seed, options.every_port, options.precision, fleet_every)
    if wrong:
        print(wrong)
    figures = {
        "target": "agree",
        "ok": not wrong,
        "queries": done,
        "seed": options.seed,
        "precision": options.precision,
    }
    print(json.dumps({**figures, "seconds": round(time.monotonic() - began, 1)}))
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
