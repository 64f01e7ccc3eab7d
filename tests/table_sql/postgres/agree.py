"""Compares the results of generated queries on the PostgreSQL port with those of a real PostgreSQL."""

from __future__ import annotations

import argparse
import math
import sys
import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import contextmanager
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import NamedTuple

import psycopg
from psycopg.pq import DiagnosticField, ExecStatus

from bench.harness.postgres import real_postgres
from iotdb_cluster.common.postgres.types import TYPES_BY_OID
from tests.support.postgres_port import postgres_node
from tests.table_sql.postgres.dataset import ZONES, load_postgres, make_rows, table_statements
from tests.table_sql.postgres.generator import generate

TOLERANCES = {"float4": 1e-5, "float8": 1e-9}  # sums depend on the order of the rows, also in PostgreSQL


class Verdict(Enum):
    SAME_ROWS = "same rows"
    SAME_ERROR = "same SQLSTATE"
    # SQL leaves the order of evaluation open, and so which invalid value is reached first, if any.
    EVALUATION_ORDER = "PostgreSQL failed on a value that was not evaluated"
    REFUSED = "refused"
    DIFFERENT = "different"


# About 0.1 % of the queries depend on the order of evaluation. More suggest that a check for invalid values is missing.
SHARES_MAX = {Verdict.DIFFERENT: 0, Verdict.REFUSED: 0.01, Verdict.EVALUATION_ORDER: 0.003}


class Response(NamedTuple):
    """A server's error, or its columns as (name, type), its rows as text and the types of the parameters."""

    sqlstate: str = ""
    message: str = ""
    columns: Sequence = ()
    rows: Sequence = ()
    parameters: Sequence = ()


def run(connection, query):
    """Run a query, with the extended protocol if it has parameters."""
    client, parameters = connection.pgconn, []
    if not query.parameters:
        result = client.exec_(query.text.encode())
    elif (result := client.prepare(b"", query.text.encode())).status != ExecStatus.FATAL_ERROR:
        result = client.describe_prepared(b"")
        if result.status != ExecStatus.FATAL_ERROR:
            parameters = [result.param_type(index) for index in range(result.nparams)]
            result = client.exec_prepared(
                b"", [None if value is None else value.encode() for value in query.parameters]
            )
    if result.status not in (ExecStatus.TUPLES_OK, ExecStatus.COMMAND_OK):
        return Response(
            result.error_field(DiagnosticField.SQLSTATE).decode(),
            result.error_field(DiagnosticField.MESSAGE_PRIMARY).decode(),
        )
    indexes, names = range(result.nfields), {oid: kind.name for oid, kind in TYPES_BY_OID.items()}
    columns = [(result.fname(index).decode(), names.get(result.ftype(index))) for index in indexes]
    rows = [[result.get_value(row, index) for index in indexes] for row in range(result.ntuples)]
    return Response(columns=columns, rows=rows, parameters=parameters)


def _normalized(response, is_ordered):
    """Return rows with floats as numbers. Of equal values such as 1 and 1.0, a group may show either."""

    def cell(text, kind):
        if text is None:
            return 0, None
        if text != b"NaN" and (kind in TOLERANCES or (kind == "numeric" and not is_ordered)):
            return 1, float(text) if kind in TOLERANCES else Decimal(text.decode())
        return 2, text

    rows = [[cell(text, kind) for text, (_, kind) in zip(row, response.columns, strict=True)] for row in response.rows]
    return rows if is_ordered else sorted(rows)


def _difference(expected, actual, is_ordered):
    shapes = [(side.columns, side.parameters, len(side.rows)) for side in (expected, actual)]
    if shapes[0] != shapes[1]:
        return "columns, parameters and row count: expected {}, got {}".format(*shapes)
    for wanted, received in zip(_normalized(expected, is_ordered), _normalized(actual, is_ordered), strict=True):
        for (_, left), (_, right), (_, kind) in zip(wanted, received, expected.columns, strict=True):
            tolerance = 1e-15 if is_ordered else TOLERANCES.get(kind)
            are_floats = isinstance(left, float) and isinstance(right, float)
            if left != right and not (are_floats and math.isclose(left, right, rel_tol=tolerance, abs_tol=tolerance)):
                return f"expected {[value for _, value in wanted]}, got {[value for _, value in received]}"
    return ""


def compare(reference, port, query):
    """Run a query on both servers, and return the verdict and its explanation."""
    expected = run(reference, query._replace(text=query.equivalent or query.text))
    actual = run(port, query)
    if query.equivalent:  # its columns have other names
        expected, actual = (
            side._replace(columns=[("", kind) for _, kind in side.columns]) for side in (expected, actual)
        )
    return judge(expected, actual, query.is_ordered)


def judge(expected, actual, is_ordered):
    """Return the verdict on the responses of PostgreSQL and of a node, and its explanation."""
    if not expected.sqlstate and not actual.sqlstate:
        difference = _difference(expected, actual, is_ordered)
        return Verdict.DIFFERENT if difference else Verdict.SAME_ROWS, difference
    explanation = "expected {}, got {}".format(*(" ".join(side[:2]).strip() or "rows" for side in (expected, actual)))
    if "cannot be executed" in actual.message:  # DuckDB rejected the generated SQL
        return Verdict.DIFFERENT, explanation
    if expected.sqlstate == actual.sqlstate:
        return Verdict.SAME_ERROR, explanation
    if actual.sqlstate == "0A000":
        return Verdict.REFUSED, explanation
    is_about_value = expected.sqlstate[:2] == "22" or expected.message.startswith("cannot convert")
    return Verdict.EVALUATION_ORDER if is_about_value and actual.sqlstate[:2] in (
        "",
        "22",
    ) else Verdict.DIFFERENT, explanation


@contextmanager
def reference_server():
    """Run an empty PostgreSQL 15."""
    with (
        tempfile.TemporaryDirectory(dir="/tmp") as data,  # the unprivileged server cannot enter pytest's directories
        real_postgres(Path(data), fsync="off", jit="off") as server,
    ):
        with psycopg.connect(server.url()) as connection:
            assert connection.info.server_version // 10_000 == 15, "put the initdb of PostgreSQL 15 on the PATH"
        yield server


@contextmanager
def loaded_servers(directory, seed, **keys):
    """Yield connections to PostgreSQL and to a node, which have the same rows."""
    tables = make_rows(seed)
    with (
        reference_server() as server,
        psycopg.connect(server.url(), autocommit=True) as reference,
        postgres_node(directory, **keys) as node,
        node.connect() as port,
    ):
        load_postgres(reference, tables)
        node.execute(*table_statements(tables))
        yield reference, port


def set_zone(servers, zone):
    for connection in servers:
        connection.execute(f"SET TimeZone = '{zone}'")


def report(verdicts):
    """Print the count of each verdict, and return whether any is too frequent."""
    print("; ".join(f"{verdict.value}: {verdicts[verdict]}" for verdict in Verdict))
    return any(verdicts[verdict] > share * verdicts.total() for verdict, share in SHARES_MAX.items())


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--queries", type=int, default=10_000)
    parser.add_argument("--first", type=int, default=0, help="the number of the first query")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--precision", choices=("ms", "us", "ns"), default="ms")
    parser.add_argument("--all-zones", action="store_true", help="run each query in all zones, instead of one in turn")
    options, verdicts = parser.parse_args(), Counter()
    with (
        tempfile.TemporaryDirectory() as directory,
        loaded_servers(Path(directory), options.seed, timestamp_precision=options.precision) as servers,
    ):
        for number in range(options.first, options.first + options.queries):
            query = generate(options.seed, number)
            for zone in ZONES if options.all_zones else [ZONES[number % len(ZONES)]]:
                set_zone(servers, zone)
                verdict, explanation = compare(*servers, query)
                verdicts[verdict] += 1
                if verdict not in (Verdict.SAME_ROWS, Verdict.SAME_ERROR):
                    print(
                        f"{verdict.name} {number} in {zone}: {query.text} {query.parameters or ''}\n  {explanation}",
                        flush=True,
                    )
    return report(verdicts)


if __name__ == "__main__":
    sys.exit(main())
