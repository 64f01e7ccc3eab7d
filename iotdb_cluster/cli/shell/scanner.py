"""Finds the quotes, comments, brackets and semicolons of a script, and divides it into logical lines.

A logical line ends at a `;`, or at the end of a line of the script. It goes on while a quote, a comment or a bracket is
open, and after a comma, an operator or a word such as WHERE.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from iotdb_cluster.dialects import Dialect

_TOKEN = re.compile(r"[^\S\r]++|[^\s'\"`;()/-][^'\"`;()/\r-]*(?<!\s)|`[^`\r]*+`|--|/\*|.", re.DOTALL)
_REST_OF_QUOTE = {
    (quote, has_escapes): re.compile(rf"(?>\\.|[^{quote}\\])*+{quote}" if has_escapes else rf"[^{quote}]*+{quote}")
    for quote in "'\""
    for has_escapes in (False, True)
}
_REST_OF_LINE = re.compile(r"[^\r]*+")
_COMMENT_BRACKET = re.compile(r"(?<!\S)/\*|\*/")  # a pattern such as /data/*.csv opens nothing
# Quotes and brackets in an unquoted file name are ordinary characters.
_IMPORT = re.compile(r"""(?i:import)[ \t]+[^'"\s;](?:(?!\s--(?:\s|\Z))[^;\r])*(?<!\s)""")
_OPEN_END = re.compile(r"(?:[,(=+\-<>.]|(?<![\w.])(?:SELECT|FROM|WHERE|AND|OR|NOT|INTO|VALUES|BY|TO|ON|WITH|IN|AS))\Z")
_OPEN_END_CHARS_MAX = len(".SELECT")
_SET_DIALECT = re.compile(r"SET SQL_DIALECT ?= ?(TABLE|TREE)")


@dataclass(frozen=True, slots=True)
class LogicalLine:
    """A part of a statement, or a whole one. An empty line of the script is a logical line without text.

    `gap` is what separates `text` from the text before it. `code` is the text in upper case, with single spaces and
    without comments; each string is replaced by `''`, and each quoted name by `""`.
    """

    gap: str = ""
    text: str = ""
    code: str = ""
    has_semicolon: bool = False
    is_unfinished: bool = False  # the script ended before the line could


class _Scanner:
    """The state of a scan between two lines of a script."""

    def __init__(self, dialect: Dialect, tables: bool) -> None:
        self._has_escapes = dialect.grammar.backslash_escapes
        self._tables = tables
        self._leading_gap = ""
        self._text: list[str] = []
        self._code: list[str] = []
        self._gap: list[str] = []  # since the last token
        self._comment: list[str] = []  # the open /* comment
        self._comment_depth = 0
        self._bracket_depth = 0
        self._quote = ""
        self._line_has_token = False
        self._line_has_comment = False

    def scan(self, line: str) -> Iterator[LogicalLine]:
        """Yield the logical lines that end in this line of the script."""
        position = 0
        while position < len(line):
            if self._quote:
                position = self._scan_quote(line, position)
            elif self._comment_depth:
                position = self._scan_block_comment(line, position)
            elif line[position] == ";":
                position += 1
                yield self._take_line(has_semicolon=True)
            elif line[position] == "\r":
                position += 1
                yield from self._end_line()
            else:
                position = self._scan_token(line, position)
        yield from self._end_line()

    def finish(self) -> Iterator[LogicalLine]:
        """Yield the logical line that is open at the end of the script."""
        if self._comment_depth:  # it may have swallowed a WHERE, so the server must see it and refuse the statement
            self._add("".join(self._comment), "/*")
        if self._text:
            yield self._take_line(is_unfinished=True)

    def _scan_token(self, line: str, position: int) -> int:
        if not self._text and (command := _IMPORT.match(line, position)):
            self._add(command[0], "IMPORT ''")
            return command.end()
        token = _matched(_TOKEN, line, position)
        if token in ("--", "/*") and self._begins_comment(line, position):
            return self._begin_comment(line, position)
        if token.isspace():
            self._gap.append(token)
        elif token in ("'", '"'):
            self._quote = token
            self._add(token, token * 2)
        else:
            self._bracket_depth = max(0, self._bracket_depth + (token == "(") - (token == ")"))
            self._add(token, '""' if token.startswith("`") else token.upper())
        return position + len(token)

    def _scan_quote(self, line: str, position: int) -> int:
        closed = _REST_OF_QUOTE[self._quote, self._has_escapes].match(line, position)
        end = len(line) if closed is None else closed.end()
        self._text.append(line[position:end])
        self._line_has_token = True
        if closed is not None:
            self._quote = ""
        return end

    def _begins_comment(self, line: str, position: int) -> bool:
        """Return whether a `--` or `/*` begins a comment. In the tree's SQL, it can be a part of a name or formula."""
        if self._tables or _is_spaced_dashes(line, position):
            return True
        if line.startswith("--", position) and line[position + 2 : position + 3].isdigit():
            return False
        is_after_space = line[position - 1].isspace()
        return not self._line_has_token or (is_after_space and not any("SELECT" in code for code in self._code))

    def _begin_comment(self, line: str, position: int) -> int:
        self._line_has_comment = True
        if line.startswith("/*", position):
            self._comment = ["/*"]
            self._comment_depth = 1
            return position + 2
        comment = _matched(_REST_OF_LINE, line, position)
        if self._tables and not _is_spaced_dashes(line, position):  # the audit log and a view's definition show it
            self._gap.append(comment + "\n")
        return position + len(comment)

    def _scan_block_comment(self, line: str, position: int) -> int:
        bracket = _COMMENT_BRACKET.search(line, position)
        end = len(line) if bracket is None else bracket.end()
        self._comment.append(line[position:end])
        self._line_has_comment = True
        if bracket is not None:
            self._comment_depth += 1 if bracket[0] == "/*" else -1
        if not self._comment_depth:
            self._gap.append("".join(self._comment) if self._tables else " ")
        return end

    def _add(self, text: str, code: str) -> None:
        gap = "".join(self._gap)
        self._gap.clear()
        if not self._text:
            self._leading_gap = gap
        elif gap:
            self._text.append(gap)
            self._code.append(" ")
        self._text.append(text)
        self._code.append(code)
        self._line_has_token = True

    def _end_line(self) -> Iterator[LogicalLine]:
        has_token, has_comment = self._line_has_token, self._line_has_comment
        self._line_has_token = self._line_has_comment = False
        if self._quote or self._comment_depth:
            (self._text if self._quote else self._comment).append("\n")
            return
        if (has_token or not has_comment) and not (has_comment and self._gap and self._gap[-1].endswith("\n")):
            self._gap.append("\n")
        if not self._text:
            if not has_comment:
                yield LogicalLine()
        elif not self._bracket_depth and not self._has_open_end():
            yield self._take_line()

    def _has_open_end(self) -> bool:
        return _OPEN_END.search("".join(self._code[-2:])[-_OPEN_END_CHARS_MAX:]) is not None

    def _take_line(self, *, has_semicolon: bool = False, is_unfinished: bool = False) -> LogicalLine:
        code = " ".join("".join(self._code).split())
        line = LogicalLine(self._leading_gap, "".join(self._text), code, has_semicolon, is_unfinished)
        if switch := _SET_DIALECT.fullmatch(code):
            self._tables = switch[1] == "TABLE"
        self._leading_gap = ""
        self._text.clear()
        self._code.clear()
        self._bracket_depth = 0
        self._line_has_token = False
        return line


def _matched(pattern: re.Pattern[str], line: str, position: int) -> str:
    match = pattern.match(line, position)
    return "" if match is None else match[0]


def _is_spaced_dashes(line: str, position: int) -> bool:
    """Return whether the line has ` -- ` here, which begins a comment in every dialect."""
    return line[max(0, position - 1) : position + 3].split() == ["--"]


def logical_lines(lines: Iterable[str], dialect: Dialect, tables: bool) -> Iterator[LogicalLine]:
    """Yield the logical lines of a script as soon as each is read. `tables` tells if it begins in a table session."""
    scanner = _Scanner(dialect, tables)
    for line in lines:
        yield from scanner.scan(line.rstrip("\r\n"))
    yield from scanner.finish()
