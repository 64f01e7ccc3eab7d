"""Runs generated statements of both dialects on fresh nodes, and compares their results with PostgreSQL's.

    python -m tests.table_sql.postgres.rounds [--statements N] [--seed S] [--first-round R]

Each round starts a node with thresholds that it draws. Two users run each statement in turn. Their tables have the same
names and columns but other rows, so a result is wrong if anything remains of the other user's query.
"""

from __future__ import annotations

import argparse
import random
import re
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import psycopg

from bench.harness.thrift import RequestFailed
from tests.simulator.thresholds import draw_thresholds
from tests.support.postgres_port import postgres_node
from tests.table_sql.agree import TableClient
from tests.table_sql.postgres.agree import Verdict, compare, reference_server, report, set_zone
from tests.table_sql.postgres.dataset import DEFINITIONS, ZONES, load_postgres, make_rows, table_statements
from tests.table_sql.postgres.generator import GeneratedQuery, generate
from tests.table_sql.postgres.table_sessions import compare_in_session

STATEMENTS_PER_ROUND = 100
FLUSH_ATTEMPTS_MAX = 5
PASSWORD = "secret-1843"
# One user has a random small number of rows, and the other these in turn. DuckDB processes 2,048 rows at a time.
ROW_COUNTS = (257, 0, 65, 2_049, 1, 64, 1_025, 2, 256, 4_097, 129, 2_048)
SMALL_ROW_COUNTS = range(3, 100)
# More than a row group of DuckDB. Such a round has only a few statements, whose cost is linear in the rows.
LARGE_ROW_COUNT = 123_000
LARGE_ROUND_INTERVAL = 25
STATEMENTS_PER_LARGE_ROUND = 10
PARTITION_DAYS = (7, 100, 3_650)
STEADY_ZONES = ("UTC", "Asia/Kolkata")  # table sessions resolve a repeated local time differently from PostgreSQL


@dataclass
class User:
    """A user's connections to the node, and one to the same tables in PostgreSQL."""

    description: str
    session: TableClient
    port: psycopg.Connection
    reference: psycopg.Connection
    zones: dict[str, str]  # by dialect

    def execute(self, text):
        self.session.start(text)
        self.reference.execute(text)

    def compare(self, dialect, statement):
        set_zone([self.reference], self.zones[dialect])
        if dialect == "table":
            return compare_in_session(self.reference, self.session, statement)
        return compare(self.reference, self.port, statement)

    def check(self, dialect, statement, flush):
        """Return the verdict on a statement and on the rows that it leaves, and its explanation."""
        if view := re.match(r"CREATE (.*?VIEW) summary", statement.text):
            return self._check_view(view[1], statement)
        if not statement.text.startswith(("INSERT", "UPDATE", "DELETE")):
            return self.compare(dialect, statement)
        self.execute("DELETE FROM target")
        if not statement.text.startswith("INSERT"):
            self.execute("INSERT INTO target SELECT * FROM readings")
            flush()
        outcome = self.compare(dialect, statement)
        if outcome[0] in (Verdict.SAME_ROWS, Verdict.SAME_ERROR):
            stored = self.compare("table", GeneratedQuery("SELECT * FROM target ORDER BY id"))
            return outcome if stored[0] is Verdict.SAME_ROWS else stored
        return outcome

    def _check_view(self, kind, statement):
        steps = [statement, GeneratedQuery("SELECT * FROM summary", is_ordered=False)]
        if kind != "VIEW":
            steps.insert(1, GeneratedQuery("REFRESH MATERIALIZED VIEW summary"))
        for step in steps:
            outcome = self.compare("table", step)
            if outcome[0] is not Verdict.SAME_ROWS:
                break
        self.execute(f"DROP {kind} IF EXISTS summary")
        return outcome


@contextmanager
def loaded_user(server, node, name, row_count, zones, seed):
    """Create a user who may access only the database of the same name, and load that on both servers."""
    tables = make_rows(f"{seed}/{name}", row_count)
    node.execute(
        f"CREATE DATABASE {name}",
        f"CREATE USER {name} '{PASSWORD}'",
        f"GRANT ALL ON DATABASE {name} TO USER {name}",
        f"USE {name}",
        f"CREATE TABLE target ({DEFINITIONS['readings']})",
        *table_statements(tables),
    )
    with psycopg.connect(server.url(), autocommit=True) as administrator:
        administrator.execute(f"DROP DATABASE IF EXISTS {name}")
        administrator.execute(f"CREATE DATABASE {name}")
    with (
        closing(TableClient(node.cluster.ports[0], name, zones["table"], name, PASSWORD)) as session,
        node.connect(dbname=name, user=name, password=PASSWORD) as port,
        psycopg.connect(server.url(), dbname=name, autocommit=True, prepare_threshold=None) as reference,
    ):
        load_postgres(reference, tables)
        reference.execute("CREATE TABLE target (LIKE readings)")
        set_zone([port], zones["postgres"])
        yield User(f"{row_count} rows", session, port, reference, zones)


def _flush(node):
    """Flush a node. With tiny thresholds, the copies for undo can take longer than one FLUSH waits."""
    for remaining in reversed(range(FLUSH_ATTEMPTS_MAX)):
        try:
            node.execute("FLUSH")
            return
        except RequestFailed as error:
            if not (remaining and "the flush is still in progress" in str(error)):
                raise


def run_round(server, directory, seed, number):
    """Return the number of executions with each verdict, two for each statement, and print those that disagree."""
    round_seed = f"{seed}/{number}"
    rng = random.Random(round_seed)
    is_large = (number + 1) % LARGE_ROUND_INTERVAL == 0
    row_counts = [rng.choice(SMALL_ROW_COUNTS), LARGE_ROW_COUNT if is_large else ROW_COUNTS[number % len(ROW_COUNTS)]]
    thresholds = {} if is_large else draw_thresholds(round_seed)
    zones = {"table": rng.choice(STEADY_ZONES), "postgres": rng.choice(ZONES)}
    partition_s = rng.choice(PARTITION_DAYS) * 86_400
    verdicts = Counter()
    with postgres_node(directory, thresholds, partition_interval=partition_s) as node, ExitStack() as stack:
        users = [
            stack.enter_context(loaded_user(server, node, name, row_count, zones, round_seed))
            for name, row_count in zip(("anna", "boris"), row_counts, strict=True)
        ]

        def sometimes_flush():
            if rng.random() < 0.25:
                _flush(node)

        for index in range(STATEMENTS_PER_LARGE_ROUND if is_large else STATEMENTS_PER_ROUND):
            dialect = "table" if index % 2 else "postgres"
            statement = generate(round_seed, index, dialect, "linear" if is_large else "statement")
            for user in rng.sample(users, len(users)):
                verdict, explanation = user.check(dialect, statement, sometimes_flush)
                verdicts[verdict] += 1
                if verdict not in (Verdict.SAME_ROWS, Verdict.SAME_ERROR):
                    place = f"round {number}, statement {index}, {dialect}, {zones[dialect]}, {user.description}"
                    print(f"{verdict.name} in {place}: {statement.text:.2000} {statement.parameters or ''}")
                    print(f"  {explanation:.1000}", flush=True)
    assert node.cluster.complaints() == [], node.cluster.tails(100)
    return verdicts


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--statements", type=int, default=5_000, help="rounded up to whole rounds")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--first-round", type=int, default=0, help="to repeat a round, or to divide a run")
    options = parser.parse_args()
    verdicts = Counter()
    number = options.first_round
    with reference_server() as server:
        while verdicts.total() < 2 * options.statements:
            with tempfile.TemporaryDirectory() as directory:
                verdicts += run_round(server, Path(directory), options.seed, number)
            print(f"round {number}: {verdicts.total() // 2} statements so far", flush=True)
            number += 1
    return report(verdicts)


if __name__ == "__main__":
    sys.exit(main())
