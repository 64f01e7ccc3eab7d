"""Splits typed, pasted or piped text into statements.

A statement ends at a `;`, at the end of the text, or before a line that begins another statement. Only a statement that
is known to be harmless also ends before a line that is not recognized at all.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from iotdb_cluster.cli.shell import statement_forms as forms
from iotdb_cluster.cli.shell.scanner import LogicalLine, logical_lines
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect

_LINE_END = re.compile(r"\r?\n")
_LOOKAHEAD_WORDS_MAX = 6  # enough to recognize a condition, even with one word on each line


class NestedComment(Exception):
    """A script comments out text that has a comment, although comments do not nest."""


class _Reader:
    """An iterator over logical lines that can look ahead."""

    def __init__(self, lines: Iterator[LogicalLine]) -> None:
        self._lines = lines
        self._ahead: deque[LogicalLine] = deque()

    def __iter__(self) -> Iterator[LogicalLine]:
        while line := self._ahead.popleft() if self._ahead else next(self._lines, None):
            yield line

    def begins_statement(self, line: LogicalLine, is_after_empty_line: bool) -> bool:
        """Return whether the line that was read last begins a statement. This may wait for more input."""
        if forms.has_opening(line.code):
            return True
        return forms.begins_statement(line.code, "" if line.has_semicolon else self._following(), is_after_empty_line)

    def _following(self) -> str:
        words = [word for line in self._ahead for word in line.code.split()]
        while len(words) < _LOOKAHEAD_WORDS_MAX and not (self._ahead and self._ahead[-1].has_semicolon):
            if (line := next(self._lines, None)) is None:
                break
            words += line.code.split()
            if not self._ahead or line != self._ahead[-1] or line.code:  # one empty line stands for many
                self._ahead.append(line)
        return " ".join(words)


@dataclass(frozen=True, slots=True)
class ScriptStatement:
    """The logical lines of a statement."""

    lines: list[LogicalLine]

    @property
    def code(self) -> str:
        return " ".join(line.code for line in self.lines)

    @property
    def line_number(self) -> int:
        return self.lines[0].number

    @property
    def text(self) -> str:
        return (self.lines[0].text + "".join(line.gap + line.text for line in self.lines[1:])).strip()


def _statements(
    lines: Iterator[LogicalLine], needs_semicolons: bool, is_pipe: bool = False
) -> Iterator[ScriptStatement]:
    reader = _Reader(lines)
    pending = ScriptStatement([])
    is_after_empty_line = False
    for line in reader:
        may_end = pending.lines and not (needs_semicolons and forms.is_delete_or_update(pending.code))
        if may_end and _ends_before(pending, line, reader, is_after_empty_line, is_pipe):
            yield pending
            pending = ScriptStatement([])
        is_after_empty_line = not line.code
        if line.code or (line.has_semicolon and pending.lines):
            pending.lines.append(line)
            if line.has_semicolon:
                yield pending
                pending = ScriptStatement([])
    if pending.lines:
        yield pending


def _ends_before(
    statement: ScriptStatement, line: LogicalLine, reader: _Reader, is_after_empty_line: bool, is_pipe: bool
) -> bool:
    if line.code.startswith(","):  # checked first, because an INSERT may have thousands of such lines
        return False
    code = statement.code
    if not line.code:
        may_be_awaited = is_pipe and forms.is_safe_to_cut(code, "") and not forms.is_incomplete(code)
        return not line.has_semicolon and (may_be_awaited or forms.is_finished(code))
    if forms.is_incomplete(code) or forms.is_continued_by(code, line.code):
        return False
    if forms.is_safe_to_cut(code, line.code):
        return True
    return reader.begins_statement(line, is_after_empty_line)


def split_lines(text: str) -> list[str]:
    """Split at LF and CRLF only; `str.splitlines` also splits at characters that a string literal may contain."""
    return _LINE_END.split(text)


def _refusing_nested_comments(lines: Iterator[LogicalLine]) -> Iterator[LogicalLine]:
    """Raise NestedComment before any statement in the second half of `/* a; /* b */ c; */` is yielded."""
    for line in lines:
        if line.follows_inner_comment:
            rest = [line, *lines]
            if stray := next((later for later in rest if "*/" in later.code), None):
                raise NestedComment(
                    f"the statement in line {stray.number} has a */ outside a comment. Comments do not nest: "
                    "remove the inner one, or begin each line with --"
                )
            yield from rest
        else:
            yield line


def read_statements(
    lines: Iterable[str],
    dialect: Dialect = DEFAULT_DIALECT,
    *,
    tables: bool = False,
    needs_semicolons: bool = False,
    is_pipe: bool = False,
) -> Iterator[ScriptStatement]:
    """Yield the non-blank statements of a text, each as soon as its end is known. Raises NestedComment.

    `tables` tells whether the text begins in a table session. With `needs_semicolons`, a DELETE or UPDATE does not end
    before another statement. The writer of a pipe may wait for a result, so there an empty line ends a harmless one.
    """
    return _statements(_refusing_nested_comments(logical_lines(lines, dialect, tables)), needs_semicolons, is_pipe)


def split_statements(
    lines: Iterable[str], dialect: Dialect = DEFAULT_DIALECT, *, tables: bool = False, is_pipe: bool = False
) -> Iterator[str]:
    """Yield the text of each statement that `read_statements` finds."""
    return (statement.text for statement in read_statements(lines, dialect, tables=tables, is_pipe=is_pipe))


def join_scripts(scripts: Sequence[Sequence[str]], dialect: Dialect, tables: bool) -> list[list[str]]:
    """Append each script that does not begin with a statement to the one before it, whose WHERE it may hold."""
    joined: list[list[str]] = []
    for script in scripts:
        reader = _Reader(logical_lines(script, dialect, tables))
        first = next((line for line in reader if line.code), None) if joined else None
        if not joined or (first is not None and reader.begins_statement(first, is_after_empty_line=True)):
            joined.append(list(script))
        else:
            joined[-1] += ["", *script]
    return joined


def _open_statement(text: str, dialect: Dialect, tables: bool, needs_semicolons: bool) -> ScriptStatement | None:
    """Return the last statement of a text, unless it has a `;`."""
    statements = list(_statements(logical_lines(split_lines(text), dialect, tables), needs_semicolons))
    return statements[-1] if statements and not statements[-1].lines[-1].has_semicolon else None


def is_incomplete(text: str, dialect: Dialect = DEFAULT_DIALECT, *, tables: bool = False) -> bool:
    """Return whether the text ends in a statement that is certainly incomplete."""
    last = _open_statement(text, dialect, tables, needs_semicolons=False)
    return last is not None and (last.lines[-1].is_unfinished or forms.is_incomplete(last.code))


def lacks_semicolon(text: str, dialect: Dialect, *, tables: bool) -> bool:
    """Return whether the text has a DELETE or UPDATE that no `;` has ended yet."""
    last = _open_statement(text, dialect, tables, needs_semicolons=True)
    return last is not None and forms.is_delete_or_update(last.code)
