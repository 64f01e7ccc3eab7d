"""The parts that run for each table. A part starts its own node, and works on a copy if it changes loaded data."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from itertools import pairwise

import numpy as np
import pyarrow as pa

from bench.harness.comparison import difference
from bench.harness.http import metrics
from bench.harness.measuring import Figures, WrongResult, settle
from bench.harness.nodes import chunk_sizes, copied, evict_page_cache, finish_background_work, peak_mb, started
from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms, io_bytes, profiling
from bench.harness.tablet_clients import TabletClient
from bench.large.data import HOUR_MS, WEEK_MS, Table, device_name, generate
from bench.large.operations import operations
from bench.large.queries import Query, local_day_queries, standard_queries
from bench.large.run import LoadRecord, Run
from bench.large.undo import undo
from bench.large.writers import TableWriter, TreeWriter

WRITING_DAYS_MAX = 6  # less than a partition
FLUSHED_SHARES = (0, 0.33, 0.66, 0.98)  # of the new rows, after each FLUSH
ROWS_BEFORE_QUERY = 1_000
VIEW = "SELECT date_bin(1h, time) AS time, site, device, avg(f0) AS f0, avg(f1) AS f1 FROM t GROUP BY 1, 2, 3"


def _printed(title: str, figures: Figures) -> Figures:
    print_heading(title)
    for name, figure in figures.items():
        print_row(name, figure)
    return figures


def load(run: Run, dialect: str = "table") -> Figures:
    """Write the days that the directory lacks, and wait for compaction. Costs per point include earlier loads."""
    table = run.table
    directory = run.directory(dialect)
    record = LoadRecord.read(directory)
    if record is None and directory.exists():
        raise ValueError(f"{directory} is not from a complete load: remove it, or run only other parts")
    record = record or LoadRecord(replace(table, days=0))
    if record.table.days > table.days or replace(record.table, days=table.days) != table:
        raise ValueError(f"{directory} has another size: {record.table}")
    with ExitStack() as stack:
        server = stack.enter_context(started(directory, run.options.checkout))
        writer = stack.enter_context(closing((TreeWriter if dialect == "tree" else TableWriter)(server, table)))
        stack.enter_context(profiling(run.options.profile, server.pids[0], f"{table.name}-{dialect}-load"))
        before = cpu_ms(*server.pids)
        record.points += writer.write_days(record.table.days)
        writer.session.execute("FLUSH")
        writing_ms = cpu_ms(*server.pids) - before
        record.table = table
        record.cpu_ms += writing_ms
        record.write(directory)  # the table stays usable if the long wait is interrupted
        print(f"{table.name}: written in {writing_ms / 1_000:,.0f} s of CPU time; waiting for compaction", flush=True)
        background_ms = finish_background_work(server, run.options.quiet_s)
        record.cpu_ms += background_ms
        record.write(directory)
        figures = {
            "points": record.points,
            "ns_per_point": 1e6 * record.cpu_ms / record.points,
            "bytes_per_point": server.stored_bytes() / record.points,
            "files": len(chunk_sizes(server)),
            "writing_cpu_s": writing_ms / 1_000,
            "background_cpu_s": background_ms / 1_000,
            "written_mb": io_bytes("write_bytes", *server.pids) / 1e6,
            "peak_mb": peak_mb(server),
        }
    return _printed(f"{table.name}: loading the {dialect}", figures)


def clickhouse(run: Run) -> Figures:
    """Fill the peer, which otherwise happens at the first query."""
    return {"rows": run.table.stored_rows} if run.peer else {}


def queries(run: Run) -> Figures:
    with started(run.loaded_directory(), run.options.checkout) as server:
        return run.measure("queries", server, standard_queries(run.table))


def zones(run: Run) -> Figures:
    with started(run.loaded_directory(), run.options.checkout) as server:
        run.warm_up(server)
        return run.measure("zones", server, local_day_queries("table"))


def fields(run: Run) -> Figures:
    with started(run.loaded_directory(), run.options.checkout) as server:
        run.warm_up(server)
        return run.measure("fields", server, [Query("all_fields")])


def tree(run: Run) -> Figures:
    with started(run.loaded_directory("tree"), run.options.checkout) as server:
        return run.measure("tree", server, standard_queries(run.table) + local_day_queries("tree"), dialect="tree")


def cold(run: Run) -> Figures:
    with started(run.loaded_directory(), run.options.checkout) as server:
        return run.measure("cold", server, standard_queries(run.table), before_each=partial(evict_page_cache, server))


def writing(run: Run) -> Figures:
    """Add a 28th to the history, and query the table while these rows are in several files and in memory."""
    days = run.table.days
    added_days = min(WRITING_DAYS_MAX, max(1, days // 28))
    # The rows go to the current partition, because the node merges the files of a past one at once.
    pause_ms = max(0, int(1_000 * time.time()) // WEEK_MS * WEEK_MS - run.table.end_ms)
    longer = replace(run.table, days=days + added_days, pause_day=days, pause_ms=pause_ms)
    numbers = longer.row_numbers(days)
    cuts = [int(share * len(numbers)) for share in FLUSHED_SHARES]
    unflushed = numbers[cuts[-1] :]
    with ExitStack() as stack:
        directory = stack.enter_context(copied(run.loaded_directory(), run.options.data))
        if run.peer:
            stack.enter_context(run.peer.extended(longer))
        server = stack.enter_context(started(directory, run.options.checkout))
        writer = stack.enter_context(closing(TableWriter(server, longer)))
        earlier_files = chunk_sizes(server).keys()
        for first, end in pairwise(cuts):
            writer.write(numbers[first:end])
            writer.session.execute("FLUSH")
        writer.correct(days)
        writer.write(unflushed)
        # Repeated rows keep the partition from becoming idle, and change no result.
        resend = partial(writer.write, unflushed[-ROWS_BEFORE_QUERY:])
        figures = run.with_table(longer, run.peer).measure(
            "writing", server, standard_queries(longer), before_each=resend
        )
        state = {
            "new_files": len(chunk_sizes(server).keys() - earlier_files),
            "unflushed_mb": metrics(server.processes.member(1))["iotdb_memtable_bytes"] / 1e6,
        }
    return figures | _printed(f"{longer.name}: after these queries", state)


def _check_view(client: TabletClient, table: Table, device: int) -> None:
    """Compare the size of the view and the rows of one device with numpy's. Raises WrongResult."""
    rows = generate(table, np.arange(device, len(table.row_numbers()), table.devices))
    hours, positions, counts = np.unique(rows.times // HOUR_MS, return_inverse=True, return_counts=True)
    means = {field: np.bincount(positions, rows.values[field]) / counts for field in ("f0", "f1")}
    source = f"FROM hourly WHERE time < {table.end_ms}"
    for sql, expected in (
        (f"SELECT count(*) {source}", {"rows": [len(hours) * table.devices]}),
        (f"SELECT time, f0, f1 {source} AND device = '{device_name(device)}'", {"time": hours * HOUR_MS, **means}),
    ):
        if problem := difference(client.columns(client.query(sql)), pa.table(expected), ordered=False):
            raise WrongResult(f"{problem}: {sql}")


def view(run: Run) -> Figures:
    """Fill a materialized view with the hourly means of two fields."""
    table = run.table
    with ExitStack() as stack:
        directory = stack.enter_context(copied(run.loaded_directory(), run.options.data))
        server = stack.enter_context(started(directory, run.options.checkout))
        session = stack.enter_context(closing(TableWriter(server, table))).session
        settle(server.pids, 2)
        with profiling(run.options.profile, server.pids[0], f"{table.name}-view"):
            before = cpu_ms(*server.pids)
            session.execute(f"CREATE MATERIALIZED VIEW hourly AS {VIEW}")
            session.execute("REFRESH MATERIALIZED VIEW hourly")
            used_ms = cpu_ms(*server.pids) - before
        figures = {"cpu_s": used_ms / 1_000, "peak_mb": peak_mb(server)}
        client = stack.enter_context(closing(TabletClient(server, table.database)))
        _check_view(client, table, run.options.seed * 7_919 % table.devices)
        ((rows,),) = client.columns(client.query("SELECT count(*) FROM hourly"))
    return _printed(f"{table.name}: view", figures | {"rows": rows, "us_per_row": 1_000 * used_ms / rows})


PARTS: dict[str, Callable[[Run], Figures]] = {
    "load": load,
    "clickhouse": clickhouse,
    "queries": queries,
    "cold": cold,
    "zones": zones,
    "fields": fields,
    "writing": writing,
    "view": view,
    "operations": operations,
    "undo": undo,
    "tree_load": partial(load, dialect="tree"),
    "tree": tree,
}


def applies(part: str, table: Table) -> bool:
    """Return whether a part runs for a table."""
    if part in ("view", "undo"):
        return table.name == "plant"
    return not (table.is_untidy and part in ("operations", "tree_load", "tree"))
