"""`iotdb raft-log` and `nodetool log` print the records of a log directory or of one segment file.

The log is not modified. The exit code is 4 if it is corrupt and 1 if it cannot be read.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable

import click

from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DATA_UNUSABLE, DONE


def show_log(path: str, detail: bool, as_json: bool) -> int:
    """Print the records of a log directory or segment file, and return the exit code."""
    from iotdb_cluster.cluster.log.viewer import fact_line, log_facts  # slow to load

    code = DONE
    format_entry: Callable[[bytes], str] | None = None
    if detail:
        from iotdb_cluster.operations.log_entries import entry_text  # imports the whole server

        format_entry = entry_text
    try:
        for fact in log_facts(RealFileSystem(), path, format_entry):
            click.echo(json.dumps(fact, sort_keys=True) if as_json else fact_line(fact))
            if fact["what"] in ("corrupt", "damaged"):
                code = DATA_UNUSABLE
    except OSError as error:
        click.echo(f"error: {error}", err=True)
        return BAD_ARGUMENTS
    return code


@click.command()
@click.argument("path", metavar="FILE")
@click.option("-d", "--detail", is_flag=True, help="Also print each entry.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def main(path: str, detail: bool, as_json: bool) -> None:
    """Print the records of a write-ahead log. FILE is a segment file or a log directory."""
    sys.exit(show_log(path, detail, as_json))
