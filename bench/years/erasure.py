"""The parts that erase one mistyped value from a table with many files, and count the files that are rewritten."""

from __future__ import annotations

import time
from argparse import Namespace

from bench.harness.measuring import Figures
from bench.years.builder import Builder
from bench.years.history import DATABASE, line, meter_name, table_name
from bench.years.installation import Installation, expect, now_ms

TABLE = f"{DATABASE}.{table_name(0)}"


def _wait_for_compaction(installation: Installation, wait_s: float) -> None:
    """Wait until deletions are due to be applied to files, and then until the files no longer change."""
    time.sleep(wait_s)
    while True:
        files = installation.chunk_files()
        installation.settle()
        if installation.chunk_files() == files:
            return


def _erase(builder: Builder, options: Namespace, meter: str, field: str, statement: str, remains: str) -> Figures:
    """Write one value of a meter, back up, and erase it with a statement. The query `remains` then loses a row."""
    with builder.running(builder.with_files(options.files)) as installation:
        history_files = installation.chunk_files()
        expect("the number of files", len(history_files), options.files)
        installation.write(line(0, meter, f"{field}=1", now_ms()))
        installation.write_row()
        installation.flush()
        holding_files = installation.chunk_files() - history_files
        first_bytes = installation.back_up()
        rows_before = installation.query(remains)

        def erase() -> None:
            installation.execute(statement)
            installation.execute("PURGE UNDO")  # a dropped column keeps its values while the drop can be undone
            installation.flush()
            _wait_for_compaction(installation, options.erasure_wait_s)

        cost = installation.cost(erase)
        files = installation.chunk_files()
        next_bytes = installation.back_up()
        expect(f"the rows of {remains}", len(installation.query(remains)), len(rows_before) - 1)
    return {
        "old": {
            "files": len(history_files),
            "other_files_rewritten": len(history_files - files),
            "holding_files_left": len(holding_files & files),
            "cpu_ms": cost.cpu_ms,
            "first_backup_bytes": first_bytes,
            "next_backup_bytes": next_bytes,
        }
    }


def delete(builder: Builder, options: Namespace) -> Figures:
    """Delete a device whose only row is in the current partition."""
    condition = "site = 's0' AND meter = 'typo'"
    remains = f"SELECT time, kw FROM {TABLE} WHERE {condition}"
    return _erase(builder, options, "typo", "kw", f"DELETE FROM {TABLE} WHERE {condition}", remains)


def drop_column(builder: Builder, options: Namespace) -> Figures:
    """Drop a column whose only value is in the current partition."""
    statement = f"ALTER TABLE {TABLE} DROP COLUMN typo"
    return _erase(builder, options, meter_name(0), "typo", statement, f"DESCRIBE {TABLE}")
