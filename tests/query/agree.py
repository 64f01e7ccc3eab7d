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
from typing import Any, TypeVar

from tests.query.fleet_scripts import FleetScript, Records
from tests.query.model import Query, Refused, Row, float32
from tests.query.scripts import Change, Script
from tests.query.tree_scripts import TreeScript
from tests.support.processes import Processes
from tests.support.replay import Case, Peer, same

T = TypeVar("T")
HOST = "127.0.0.1"
ROUND = 100  # queries of one database
FLEET_EVERY = 5  # every fifth database is a fleet
BATCHES = 4  # changes of one database
SHARDS = {"partition_shards": 5, "shard_min_devices": 2}  # more shards than groups, all on every node
SHOWN_MAX = 5
SHOW_EVERY = 5  # every so many queries one is a SHOW or COUNT
AGAIN = 0.25  # the share of other queries that are repeated later, to exercise the result cache


class Disagreement(Exception):
    """Two results that should be equal differ."""


def parsed(lines: list[str]) -> list[Row]:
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


def same_cell(want: Any, got: Any) -> bool:
    if isinstance(want, float) and isinstance(got, float):
        if math.isnan(want) or math.isnan(got):
            return math.isnan(want) and math.isnan(got)
        return math.isclose(want, got, rel_tol=1e-11, abs_tol=1e-9)
    return type(want) is type(got) and bool(want == got)


def same_last(want: Row, got: Row) -> bool:
    """Compare two rows of a LAST result, in which the server formats the value as a string."""
    time_, name, value, kind = want
    text = json.dumps(got[2]) if kind == "TEXT" else str(got[2])
    shown = cell_of(kind, text.replace("Infinity", "inf"))
    return [time_, name, kind] == [got[0], got[1], got[3]] and same_cell(value, shown)


def compare_with_model(query: Query, want: list[Row] | int, lines: list[str]) -> None:
    try:
        got: list[Row] | int = parsed(lines)
    except Refused as refusal:
        got = refusal.code
    if isinstance(want, int) or isinstance(got, int):
        if want != got:
            raise Disagreement(f"model {shown(want)}\nserver {shown(got)}")
        return
    same = same_last if query.kind == "last" else lambda a, b: len(a) == len(b) and all(map(same_cell, a, b))
    if want[0] != got[0] or len(want) != len(got) or not all(map(same, want[1:], got[1:])):
        wrong = [f"  {a}\n  {b}" for a, b in zip(want[1:], got[1:], strict=False) if not same(a, b)][:SHOWN_MAX]
        heads = "" if want[0] == got[0] else f"\n  {want[0]}\n  {got[0]}"
        raise Disagreement(f"model {len(want)} lines, server {len(got)}{heads}\n" + "\n".join(wrong))


def shown(answer: list[Row] | int) -> str:
    return f"error {answer}" if isinstance(answer, int) else f"{len(answer) - 1} rows {answer[:2]}"


def compare_list(lines: list[str], known: list[int], rows: list[Row] | int) -> None:
    """Compare the given columns of a SHOW or COUNT result with the expected rows, in any order."""
    try:
        got: list[Row] | int = [[row[at] for at in known] for row in parsed(lines)[1:]]
    except Refused as refusal:
        got = refusal.code
    if isinstance(got, int) or isinstance(rows, int):
        if got != rows:
            raise Disagreement(f"model {rows}\nserver {got}")
    elif sorted(got) != sorted(rows):
        raise Disagreement(f"model {sorted(rows)[:6]}\nserver {sorted(got)[:6]}")


def compare_servers(one: list[str], other: list[str]) -> None:
    if one == other:
        return
    if len(one) != len(other) or one[0] != other[0]:
        raise Disagreement(f"one node {one[:3]}\ncluster  {other[:3]}")
    sums = [name.lower().startswith(("sum(", "avg(")) for name in one[0].split(" | ")]
    for left, right in zip(one[1:], other[1:], strict=True):
        for is_sum, a, b in zip(sums, left.split(" | "), right.split(" | "), strict=True):
            if a != b and not (is_sum and "null" not in (a, b) and abs(float(a) - float(b)) <= math.ulp(float(a))):
                raise Disagreement(f"one node {left}\ncluster  {right}")


class Server:
    """One client session to each node of a cluster."""

    def __init__(self, ports: list[int], **settings: str) -> None:
        self.peers = [Peer(HOST, port, settings) for port in ports]

    def say(self, changes: list[str | Records], at: int) -> None:
        """Send statements and insertRecords requests one by one."""
        peer = self.peers[at % len(self.peers)]
        for change in changes:
            if isinstance(change, Records):
                status = peer.client.insertRecords(peer.types.TSInsertRecordsReq(peer.session, *vars(change).values()))
                if status.code != 200:
                    raise Disagreement(f"insertRecords: {status.code} {status.message}")
            elif (answer := peer.answer(change)) != ["ok"]:
                raise Disagreement(f"{change}: {answer}")

    def apply(self, change: Change, at: int) -> None:
        peer = self.peers[at % len(self.peers)]
        types = peer.types
        if change.statements:
            request = types.TSExecuteBatchStatementReq(peer.session, change.statements)
            status = peer.client.executeBatchStatement(request)
            if status.code != 200:
                bad = [(s, c.code, c.message) for s, c in zip(change.statements, status.subStatus or [], strict=False)]
                raise Disagreement(f"{status.code}: {[one for one in bad if one[1] != 200][:3]}")
        for device, instant, names, texts in change.rows:
            plain = [text[1:-1] if text.startswith("'") else text for text in texts]
            request = types.TSInsertStringRecordReq(peer.session, device, names, plain, instant)
            status = peer.client.insertStringRecord(request)
            if status.code != 200:
                raise Disagreement(f"insert at {instant}: {status.code} {status.message}")

    def close(self) -> None:
        for peer in self.peers:
            peer.close()


def on_each(servers: Sequence[Any], call: Callable[[Any], T]) -> list[T]:
    """Call each cluster on its own thread, since the clusters are independent; return the results in order."""
    with ThreadPoolExecutor(len(servers)) as pool:
        return list(pool.map(call, servers))


def answers(peers: list[list[Peer]], text: str) -> list[list[str]]:
    """Run a statement in every session and return the results. `peers` are grouped by cluster."""
    return [lines for cluster in on_each(peers, lambda own: [peer.answer(text) for peer in own]) for lines in cluster]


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
                answers([server.peers[:1] for server in servers], "FLUSH")
            for number in range(queries // BATCHES):
                if number % SHOW_EVERY == 0:
                    text, known, rows = script.show()
                    for lines in answers([server.peers for server in servers], text):
                        compare_list(lines, known, rows)
                    done += 1
                    continue
                if known_queries and random.random() < AGAIN:
                    query = random.choice(known_queries)
                else:
                    query = script.query()
                    known_queries.append(query)
                text = query.sql
                try:
                    want: list[Row] | int = script.model.answer(query)
                except Refused as refusal:
                    want = refusal.code
                asked = [server.peers if every_port else [random.choice(server.peers)] for server in servers[1:]]
                first, *others = answers([servers[0].peers[:1], *asked], text)
                compare_with_model(query, want, first)
                plain = [line for line in first if not line.startswith("# ")]
                for lines in others:
                    compare_servers(plain, [line for line in lines if not line.startswith("# ")])
                done += 1
        on_each(servers, methodcaller("apply", script.end(), 0))
    except Disagreement as found:
        raise Disagreement(f"seed {seed}, query {done} of it, zone {script.tz}: {text}\n{found}") from None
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
                question = script.ask()
                text = question.sql
                wanted = Case(0, text, question.want, frozenset(["unordered"] if question.unordered else []))
                asked = [server.peers if every_port else [script.random.choice(server.peers)] for server in servers]
                for got in answers(asked, text):
                    if not same(wanted, got):
                        raise Disagreement(first_difference(wanted.want, got))
                    wanted = replace(wanted, want=got)
                done += 1
        on_each(servers, methodcaller("say", script.end(), 0))
    except Disagreement as found:
        raise Disagreement(f"seed {script.seed}, query {done} of it, as a later client: {text}\n{found}") from None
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
    done, at = 0, 0
    while done < queries:
        try:
            script_seed = seed * 1_000_000 + at
            if at % fleet_every == fleet_every - 1:
                done += run_tree_script(FleetScript(script_seed, precision), clusters, ROUND, every_port)
            elif at % 2:
                done += run_tree_script(TreeScript(script_seed, precision), clusters, ROUND, every_port)
            else:
                done += run_script(script_seed, clusters, ROUND, every_port, precision)
        except Disagreement as found:
            return done, str(found)
        at += 1
        if at % 10 == 0:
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
        Processes(Path(scratch) / "one", 1, 1, timestamp_precision=options.precision) as one,
        Processes(Path(scratch) / "three", 3, 3, timestamp_precision=options.precision, **SHARDS) as three,
        Processes(Path(scratch) / "four", 4, 1, timestamp_precision=options.precision, shard_min_devices=1) as four,
    ):
        ports = [one.ports, three.ports, four.ports]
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
