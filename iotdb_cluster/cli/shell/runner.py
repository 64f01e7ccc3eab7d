"""Reads scripts and runs the shell, for both `iotdb sql` and `iotdb cli`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path

from iotdb_cluster.cli.shell.script import ScriptRun
from iotdb_cluster.cli.shell.shell import Quit, Shell
from iotdb_cluster.cli.shell.splitter import ScriptStatement, join_scripts, read_statements, split_lines
from iotdb_cluster.common.text_files import UndecodableText, decode_text
from iotdb_cluster.server.exit_codes import DONE, INTERRUPTED

FAILED = 1  # a statement or the login failed


def read_lines(path: Path) -> list[str]:
    """Read a script in UTF-8, where `-` is standard input. Raises OSError, also for another encoding."""
    is_piped = str(path) == "-"
    try:
        return split_lines(decode_text(sys.stdin.buffer.read() if is_piped else path.read_bytes()))
    except UndecodableText as error:
        raise OSError(f"{'standard input' if is_piped else path}, {error}; save it as UTF-8") from None


def argument_lines(text: str) -> list[str]:
    """Return the lines of an -e argument. Raises OSError if the terminal has sent it in another encoding."""
    try:
        return split_lines(decode_text(text.encode(errors="surrogateescape")))
    except UndecodableText as error:
        raise OSError(f"-e, {error}; convert it to UTF-8") from None


def _piped_lines() -> Iterator[str]:
    for number, line in enumerate(sys.stdin.buffer, 1):
        try:
            yield decode_text(line, first_line=number)
        except UndecodableText as error:
            raise UndecodableText(f"standard input, {error}; convert it to UTF-8") from None


def run_shell(shell: Shell, *scripts: Sequence[str], continues_on_error: bool = False) -> int:
    """Run the scripts, each given as its lines, or else standard input, and return the exit code."""
    if not scripts and sys.stdin.isatty():
        from iotdb_cluster.cli.shell.prompt import run_interactive  # slow to load

        run_interactive(shell, continues_on_error)
        return DONE
    sources: Sequence[Iterable[str]] = join_scripts(scripts, shell.dialect, shell.uses_tables) or [_piped_lines()]

    def statements() -> Iterator[ScriptStatement]:
        for lines in sources:
            yield from read_statements(lines, shell.dialect, tables=shell.uses_tables, is_pipe=not scripts)

    run = ScriptRun(shell, continues_on_error, is_pipe=not scripts, names_lines=len(sources) == 1)
    try:
        run.execute(statements())
    except Quit:
        return FAILED if run.has_failed else DONE
    except BrokenPipeError:
        _discard_output()
    return INTERRUPTED if shell.was_interrupted else FAILED if run.has_failed else DONE


def _discard_output() -> None:
    """Keep the flush at exit from failing after the output pipe was closed."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def exit_code_of(run: Callable[[], int]) -> int:
    """Call `run` and map Ctrl-C and a closed output pipe (as with `| head`) to exit codes."""
    try:
        code = run()
        sys.stdout.flush()
    except BrokenPipeError:
        _discard_output()
        return DONE
    except KeyboardInterrupt:
        return INTERRUPTED
    return code
