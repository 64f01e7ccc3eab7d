"""`iotdb chunk-file FILE` prints the footer, row groups, chunks, pages and statistics of a chunk file.

The file is not modified. The exit code is 4 if it is corrupt and 1 if it cannot be read.
"""

from __future__ import annotations

import json
import sys
from typing import Any

import click

from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DATA_UNUSABLE
from iotdb_cluster.storage import describe_chunk_file

INDENT = {"row group": 1, "table group": 1, "chunk": 2, "page": 3, "block": 3}


def _format_line(fact: dict[str, Any]) -> str:
    section = str(fact["what"])
    details = "  ".join(f"{name} {value}" for name, value in fact.items() if name != "what")
    return f"{'  ' * INDENT.get(section, 0)}{section}: {details}"


@click.command()
@click.argument("path", metavar="FILE")
@click.option("--check", is_flag=True, help="Decode every page and verify its times and statistics.")
@click.option("--blocks", is_flag=True, help="Also print the statistics of each block of rows.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def main(path: str, check: bool, blocks: bool, as_json: bool) -> None:
    """Print the contents of the chunk file FILE."""
    try:
        for fact in describe_chunk_file(RealFileSystem(), path, check=check, blocks=blocks):
            click.echo(json.dumps(fact, sort_keys=True) if as_json else _format_line(fact))
    except CorruptData as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(DATA_UNUSABLE)
    except SystemFault as error:
        click.echo(f"error: {error}", err=True)
        sys.exit(BAD_ARGUMENTS)
