"""Measures what it costs to keep the state before a statement, and to bring it back."""

from __future__ import annotations

import math
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager

from bench.harness.measuring import ACCOUNTING_DELAY_S, Figures, settle
from bench.harness.nodes import copied, finish_background_work, peak_mb, started
from bench.harness.report import print_heading, print_row
from bench.harness.resources import cpu_ms, profiling
from bench.harness.tablet_clients import TabletClient
from bench.large.contents import ExpectedContents
from bench.large.data import DAY_MS, START_MS, device_name
from bench.large.run import LoadRecord, Run

DELETED_DAYS = 7
FIRST_DELETED_DAY = 3  # so that the week covers a part of two partitions
CORRECTIONS = 60
QUIET_S = 10


def undo(run: Run) -> Figures:
    """Correct rows, delete a week and drop the table. Another checkout, as a baseline, only makes the mistakes."""
    table, options = run.table, run.options
    first_day = min(FIRST_DELETED_DAY, table.days - 1)
    days = min(DELETED_DAYS, table.days - first_day)
    low_ms = START_MS + first_day * DAY_MS
    steps: Figures = {}
    with ExitStack() as stack:
        directory = stack.enter_context(copied(run.loaded_directory(), options.data))
        server = stack.enter_context(started(directory, options.checkout))
        client = stack.enter_context(closing(TabletClient(server, table.database)))

        @contextmanager
        def measured(step: str, *, has_background_work: bool = True) -> Iterator[None]:
            with profiling(options.profile, server.pids[0], f"{table.name}-{step}"):
                began, before_ms = time.monotonic(), cpu_ms(*server.pids)
                yield
                wall_s = time.monotonic() - began
                time.sleep(ACCOUNTING_DELAY_S)
                used_ms = cpu_ms(*server.pids) - before_ms
                later_ms = finish_background_work(server, options.quiet_s or QUIET_S) if has_background_work else 0
            steps[step] = {"cpu_s": (used_ms + later_ms) / 1_000, "later_s": later_ms / 1_000, "wall_s": wall_s}
            print_row(step, *steps[step].values())

        def undo_newest() -> None:
            client.execute(f"UNDO {max(client.columns(client.query('SHOW UNDO'))[0])}")

        def correct(number: int) -> None:
            """Change a value, or for an odd number change it back."""
            device = device_name(number // 2 % table.devices)
            row = f"device = '{device}' AND time = {table.end_ms - table.interval_ms}"
            client.execute(f"UPDATE t SET f0 = f0 {'-' if number % 2 else '+'} 1 WHERE {row}")

        correct(0)  # bears the one-time costs of a new process
        correct(1)
        settle(server.pids, 2)
        print_heading(f"{table.name}: undo", "CPU, s", "of that later, s", "elapsed, s")
        with measured("corrections", has_background_work=False):
            start = time.monotonic()
            for number in range(2 * min(CORRECTIONS // 2, math.ceil(options.quiet_s or CORRECTIONS))):
                correct(number)
                time.sleep(max(0, start + number + 1 - time.monotonic()))
        with measured("delete"):
            client.execute(f"DELETE FROM t WHERE time >= {low_ms} AND time < {low_ms + days * DAY_MS}")
        if options.checkout:
            return {"steps": steps}
        with measured("undo_delete"):
            undo_newest()
        client.execute("DROP TABLE t")
        with measured("undo_drop", has_background_work=False):
            undo_newest()
        figures = {"steps": steps, "undo_peak_mb": peak_mb(server)}
        ExpectedContents(table).check(server, "undo")
    if record := LoadRecord.read(run.loaded_directory()):
        figures["load_cpu_s"] = record.cpu_ms / 1_000 * days / table.days
    return figures
