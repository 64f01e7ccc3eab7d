"""Runs several statements in a row. The first failure ends the run, because later statements may rely on it."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator

from iotdb_cluster.cli.shell.shell import Shell
from iotdb_cluster.cli.shell.splitter import NestedComment, ScriptStatement
from iotdb_cluster.cli.shell.statement_forms import begins_with_verb
from iotdb_cluster.common.text_files import UndecodableText

_KEYWORDS = re.compile(r"\w+(?: (?:INTO|FROM|TABLE|DATABASE|TIMESERIES|VIEW|USER))?\b")
_CONTINUE_HINT = " To go on after a failure, use --continue-on-error."


def may_have_more(statements: Iterator[ScriptStatement]) -> bool:
    """Return whether a script has further text, which is consumed."""
    try:
        return next(statements, None) is not None
    except NestedComment:
        return True


class ScriptRun:
    """One run of a script, or of the input that was entered at once."""

    def __init__(
        self, shell: Shell, continues_on_error: bool, *, is_pipe: bool = False, names_lines: bool = True
    ) -> None:
        self._shell = shell
        self._continues_on_error = continues_on_error
        self._is_pipe = is_pipe
        self._names_lines = names_lines
        self.has_failed = False  # or was cut short

    def execute(self, statements: Iterator[ScriptStatement]) -> None:
        """Run the statements, and say where the run has stopped. Raises Quit and BrokenPipeError."""
        number = 0
        try:
            for number, statement in enumerate(statements, 1):
                if not self._run(number, statement, statements):
                    return
        except (NestedComment, UndecodableText) as error:
            self._stop(f"Stopped before statement {number + 1}: {error}. The rest was not run.")

    def _run(self, number: int, statement: ScriptStatement, rest: Iterator[ScriptStatement]) -> bool:
        """Run a statement, and return whether the next may run."""
        try:
            has_succeeded = self._shell.run(statement.text) and not self._shell.was_interrupted
        except BrokenPipeError:
            if self._may_have_more(rest):
                self._stop(f"{self._name(number, statement)} found the output closed. Nothing after it was run.")
            raise
        self.has_failed |= not has_succeeded
        if has_succeeded or (self._continues_on_error and not self._shell.was_interrupted):
            return True
        outcome, hint = ("was interrupted", "") if self._shell.was_interrupted else ("failed", _CONTINUE_HINT)
        if self._may_have_more(rest):
            self._stop(f"{self._name(number, statement)} {outcome}. Nothing after it was run.{hint}")
        elif number > 1:
            self._stop(f"{self._name(number, statement)} {outcome}. It was the last one.")
        return False

    def _may_have_more(self, rest: Iterator[ScriptStatement]) -> bool:
        """Return whether statements remain. A pipe is not read any further, because its writer may be waiting."""
        return self._is_pipe or may_have_more(rest)

    def _name(self, number: int, statement: ScriptStatement) -> str:
        """Identify a statement without its names and values, among which a password may be."""
        details = [f"line {statement.line_number}"] if self._names_lines else []
        if begins_with_verb(statement.code) and (keywords := _KEYWORDS.match(statement.code)):
            details.append(f"{keywords[0]} ...")
        return f"Statement {number} ({', '.join(details)})" if details else f"Statement {number}"

    def _stop(self, message: str) -> None:
        self.has_failed = True
        print(message, file=sys.stderr, flush=True)
