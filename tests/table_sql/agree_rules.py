"""Random queries with joins, subqueries and windows must agree with all rules, with none, and on an earlier release.

Each round has its own data, on four shards, and 200 queries. Odd rounds run with thresholds that they draw, and
every fifth of those on two nodes. A third of the queries run once more with parts of them as views.
The last line of output is a JSON object.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import random
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext
from functools import cache
from pathlib import Path
from typing import Any

from bench.harness.resources import cpu_ms
from iotdb_cluster.cli.client.connection import RequestRefused
from tests.simulator.thresholds import draw_thresholds
from tests.support.processes import Processes
from tests.support.tuned_nodes import tuned
from tests.table_sql.agree import QUERIES_PER_DATABASE, TableClient, table_script
from tests.table_sql.bounded_queries import BoundedQueries
from tests.table_sql.combined_queries import CombinedQueries
from tests.table_sql.random_queries import FIELDS, random_rows, same_rows
from tests.table_sql.series_queries import SeriesQueries
from tests.table_sql.view_queries import with_views

PARTITION_S = 30 * 86_400
ROWS_SHOWN = 4
Outcome = Sequence[Any] | str  # the header and the rows, or the message of an error


def moving_units(rng: random.Random, count: int) -> list[tuple]:
    """Return rows in which no unit is at two sites at once. `u1` visits them in turn, and the others alternate."""
    rows = list({(row[0], row[2]): row for row in random_rows(rng, count)}.values())
    times = sorted(row[0] for row in rows if row[2] == "u1")
    visits = sorted((row[1:] for row in rows if row[2] == "u1"), key=lambda row: repr(row[0]))
    rows = [row for row in rows if row[2] != "u1"] + [(at, *row) for at, row in zip(times, visits, strict=True)]
    rng.shuffle(rows)
    return rows


def with_rare_values(rng: random.Random, rows: Sequence[tuple]) -> list[tuple]:
    """Return rows in which about half of the fields are nearly always null."""
    first_field = len(rows[0]) - len(FIELDS)
    kept_shares = [1.0] * first_field + [rng.choice((1.0, 1.0, 0.15, 0.04)) for _ in FIELDS]
    return [
        tuple(cell if rng.random() < share else None for cell, share in zip(row, kept_shares, strict=True))
        for row in rows
    ]


def generate_round(seed: int, number: int, count: int) -> tuple[list[str], list[str]]:
    """Return the statements that load a round's tables, and its queries."""
    rng = random.Random(f"{seed} {number}")
    tables = {"n": random_rows(rng, 24), "moved": moving_units(rng, 240), "m": random_rows(rng, 360)}
    # Half of the small table's times also occur in the large one.
    times = sorted({row[0] for row in tables["n"]})[::2]
    shared = dict(zip(times, rng.sample(sorted({row[0] for row in tables["m"]}), len(times)), strict=True))
    tables["n"] = [(shared.get(at, at), *cells) for at, *cells in tables["n"]]
    if number % 4 >= 2:
        tables = {name: with_rare_values(rng, rows) for name, rows in tables.items()}
    script = [statement for name, rows in tables.items() for statement in table_script(name, rows)[0]]
    generators = CombinedQueries(rng), BoundedQueries(rng), SeriesQueries(rng), SeriesQueries(rng)
    return script, [rng.choice(generators).query() for _ in range(count)]


@contextmanager
def loaded(cluster: Processes, script: Sequence[str]) -> Iterator[TableClient]:
    with closing(TableClient(cluster.ports[0])) as client:
        for statement in ("CREATE DATABASE agree", "USE agree", *script):
            client.start(statement)
        yield client
        client.start("DROP DATABASE agree")


def outcome_of(client: TableClient, text: str) -> Outcome:
    try:
        return client.query(text)
    except RequestRefused as error:
        return str(error)


def difference(actual: Outcome, expected: Outcome) -> str:
    """Describe how two outcomes differ, or return an empty string. The wording of errors may differ."""
    if isinstance(actual, str) and isinstance(expected, str):
        return ""
    if isinstance(actual, str) or isinstance(expected, str) or actual[0] != expected[0]:
        return f"{actual!s:.200} instead of {expected!s:.200}"
    if same_rows(actual[1], expected[1]):
        return ""
    got, wanted = (Counter(map(tuple, rows)) for _, rows in (actual, expected))
    return f"{list(got - wanted)[:ROWS_SHOWN]} instead of {list(wanted - got)[:ROWS_SHOWN]}"


class Comparison:
    """Runs rounds on clusters that start at their first use, and stop with `stack`."""

    def __init__(self, stack: ExitStack, release: Path | None, results: Path | None) -> None:
        self.counts: Counter[str] = Counter()
        self.pids: dict[str, list[int]] = {}
        self._stack = stack
        self._scratch = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._release = release
        self._results = results or self._scratch
        self._cluster = cache(self._start)

    def _start(self, kind: str) -> Processes:
        checkout = self._release if kind == "release" else None
        cluster = Processes(self._scratch / kind, 1, 1, checkout=checkout, partition_interval=PARTITION_S)
        self.pids[kind] = self._stack.enter_context(cluster).pids
        return cluster

    def _cluster_of_round(self, seed: int, number: int) -> AbstractContextManager[Processes]:
        if number % 2 == 0:
            return nullcontext(self._cluster("default"))
        nodes = 2 if number % 10 == 3 else 1
        cluster = Processes(self._scratch / f"round{number}", nodes, 1, partition_interval=PARTITION_S)
        return tuned(cluster, draw_thresholds(f"{seed}/{number}", share=0.6))

    def released_outcomes(self, script: Sequence[str], queries: Sequence[str]) -> dict[str, Outcome]:
        """Return the release's outcome of each query. Run only those that are not stored yet."""
        if self._release is None:
            return {}
        digest = hashlib.sha256(json.dumps([self._release.name, script]).encode()).hexdigest()
        file = self._results / f"{digest[:24]}.json"
        outcomes = json.loads(file.read_text()) if file.exists() else {}
        if missing := [text for text in queries if text not in outcomes]:
            with loaded(self._cluster("release"), script) as client:
                outcomes |= {text: outcome_of(client, text) for text in missing}
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_text(json.dumps(outcomes))
        return outcomes

    def compare(self, seed: int, number: int, script: Sequence[str], queries: Sequence[str]) -> None:
        released = self.released_outcomes(script, queries)
        with self._cluster_of_round(seed, number) as cluster, loaded(cluster, script) as client:
            for text in queries:
                actual = outcome_of(client, text)
                others = {"no rules": outcome_of(client, f"{text} /*+ NO_PUSHDOWN */")}
                if not isinstance(actual, str) and (rng := random.Random(text)).random() < 1 / 3:
                    others["views"] = outcome_of(client, with_views(rng, text, client.define_view))
                    self.counts["with views"] += 1
                if released:
                    others["the release"] = released[text]
                self.counts["refused" if isinstance(actual, str) else "with rows" if actual[1] else "empty"] += 1
                for name, expected in others.items():
                    if name == "the release" and isinstance(expected, str) and not isinstance(actual, str):
                        self.counts["refused only by the release"] += 1
                    elif problem := difference(actual, expected):
                        self.counts["differences"] += 1
                        print(f"round {number}, compared with {name}: {text}\n  {problem}", flush=True)


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--queries", type=int, default=2_000)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first-round", type=int, default=0, metavar="N", help="to repeat a round, or to divide a run")
    parser.add_argument("--release", type=Path, metavar="DIR", help="the source tree of an earlier release")
    parser.add_argument("--results", type=Path, metavar="DIR", help="store the release's results here, and reuse them")
    parser.add_argument("--release-only", action="store_true", help="fill --results and compare nothing")
    options = parser.parse_args(arguments)
    if options.release_only and not (options.release and options.results):
        parser.error("--release-only needs --release and --results")
    with ExitStack() as stack:
        comparison = Comparison(stack, options.release, options.results)
        for number, left in enumerate(range(options.queries, 0, -QUERIES_PER_DATABASE), options.first_round):
            script, queries = generate_round(options.seed, number, min(left, QUERIES_PER_DATABASE))
            if options.release_only:
                comparison.released_outcomes(script, queries)
            else:
                comparison.compare(options.seed, number, script, queries)
        cpu_s = {kind: round(cpu_ms(*pids) / 1_000, 1) for kind, pids in comparison.pids.items()}
    counts = comparison.counts
    ok = not counts["differences"] and counts["refused"] <= options.queries // 20
    cpu_s["client"] = round(time.process_time(), 1)
    print(json.dumps({"target": "agree-rules", "ok": ok, "seed": options.seed, **counts, "cpu_s": cpu_s}))
    return 0 if ok else 1


if __name__ == "__main__":
    sys.exit(main())
