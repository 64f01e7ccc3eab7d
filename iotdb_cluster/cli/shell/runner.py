"""Reads scripts and runs the shell, for both `iotdb sql` and `iotdb cli`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from iotdb_cluster.cli.shell.shell import Quit, Shell
from iotdb_cluster.cli.shell.splitter import join_scripts, split_statements
from iotdb_cluster.server.exit_codes import DONE, INTERRUPTED

FAILED = 1  # a statement or the login failed


def read_lines(path: Path) -> list[str]:
    """Read a script in any common encoding. Raises OSError, also if the encoding cannot be detected."""
    from iotdb_cluster.cli.import_export.files.options import DataFileError
    from iotdb_cluster.cli.import_export.files.sources import read_text  # slow to load

    try:
        return read_text(path).split("\n")
    except DataFileError as error:
        raise OSError(f"{path}: {error.args[0].partition('; ')[0]}; save it as UTF-8") from None


def run_shell(shell: Shell, *scripts: Sequence[str], stops_on_error: bool = False) -> int:
    """Run the scripts, each given as its lines, or else standard input, and return the exit code.

    A failed statement ends the run only with `stops_on_error`, but Ctrl-C always does.
    """
    if not scripts and sys.stdin.isatty():
        from iotdb_cluster.cli.shell.prompt import run_interactive  # slow to load

        run_interactive(shell, stops_on_error)
        return DONE
    sources: Sequence[Iterable[str]] = join_scripts(scripts, shell.dialect, shell.uses_tables)
    failed = False
    try:
        for lines in sources or [sys.stdin]:
            for statement in split_statements(lines, shell.dialect, tables=shell.uses_tables, is_pipe=not scripts):
                failed |= not shell.run(statement)
                if shell.was_interrupted:
                    return INTERRUPTED
                if failed and stops_on_error:
                    return FAILED
    except Quit:
        return FAILED if failed else DONE
    return FAILED if failed else DONE


def exit_code_of(run: Callable[[], int]) -> int:
    """Call `run` and map Ctrl-C and a closed output pipe (as with `| head`) to exit codes."""
    try:
        code = run()
        sys.stdout.flush()
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # or the flush at exit fails too
        return DONE
    except KeyboardInterrupt:
        return INTERRUPTED
    return code
