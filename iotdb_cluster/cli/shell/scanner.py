"""Finds the quotes, comments, brackets and semicolons of a script, and divides it into logical lines.

A logical line ends at a `;`, or at the end of a line of the script. It goes on while a quote, a comment or a bracket is
open, and after a comma, an operator or a word such as WHERE.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field

from iotdb_cluster.cli.shell.statement_forms import begins_with_verb
from iotdb_cluster.common import lexical_rules
from iotdb_cluster.common.lexical_rules import BLOCK_COMMENT, COMMENTS, LEGACY_TREE, TABLE, TREE, Span, closed, opening
from iotdb_cluster.dialects import Dialect


class _Quotes:
    """The compiled patterns of the strings and quoted names of a dialect."""

    def __init__(self, spans: tuple[Span, ...]) -> None:
        self.opening = re.compile(opening(spans))
        self.closed = re.compile(closed(spans))


_TABLE_QUOTES = _Quotes(TABLE.quotes)
_TREE_QUOTES = _Quotes(TREE.quotes)
_LEGACY_QUOTES = _Quotes(
    LEGACY_TREE.strings + TREE.names
)  # `iotdb cli` runs a statement with backquotes as current SQL
_MARK = re.compile(rf"[;()\r]|{opening(TABLE.quotes + COMMENTS)}")  # the openings of the tree are among these
_COMMENT = re.compile(closed(COMMENTS))
_INNER_COMMENT = re.compile(rf"\s{BLOCK_COMMENT.opening}")  # a pattern such as /data/*.csv is none
_TREE_COMMENT = re.compile(lexical_rules.TREE_COMMENT)
_TREE_COMMENT_AT_START = re.compile(lexical_rules.TREE_COMMENT_AT_START)
_TREE_COMMENT_IN_QUERY = re.compile(lexical_rules.TREE_COMMENT_IN_QUERY)
_TABLE_STATEMENT_IN_TREE = re.compile(lexical_rules.TABLE_STATEMENT_IN_TREE, re.IGNORECASE)
_HEAD_PIECES_MAX = 12  # of a statement's code, which suffice to recognize it
_SELECT = re.compile(r"\bSELECT\b")
# Quotes and brackets in an unquoted file name are ordinary characters.
_IMPORT = re.compile(r"""[^\S\r]*+((?i:import)[ \t]+[^'"\s;](?:(?!\s--(?:\s|\Z))[^;\r])*(?<!\s))""")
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
    follows_inner_comment: bool = False  # a comment since the previous line has a /* of its own
    number: int = field(default=0, compare=False)  # of the script's line in which it begins


class _Scanner:
    """The state of a scan between two lines of a script."""

    def __init__(self, dialect: Dialect, tables: bool) -> None:
        self._tree_quotes = _LEGACY_QUOTES if dialect.grammar.backslash_escapes else _TREE_QUOTES
        self._tables = tables
        self._leading_gap = ""
        self._text: list[str] = []
        self._code: list[str] = []
        self._earlier_code: list[str] = []  # of the statement's previous logical lines, in a tree session
        self._gap: list[str] = []  # since the last token
        self._comment: list[str] = []  # the open /* comment
        self._has_inner_comment = False
        self._bracket_depth = 0
        self._quote = ""  # the opening of the open string or name
        self._line_has_token = False
        self._line_has_comment = False
        self._line_number = 0
        self._first_line_number = 0

    def scan(self, line: str) -> Iterator[LogicalLine]:
        """Yield the logical lines that end in this line of the script."""
        self._line_number += 1
        position = self._continue_quote(line) if self._quote else self._continue_comment(line) if self._comment else 0
        while position < len(line):
            if not self._text and (command := _IMPORT.match(line, position)):
                self._add(command[1], "IMPORT ''")
                position = command.end()
            mark = _MARK.search(line, position)
            start = len(line) if mark is None else mark.start()
            if start > position:
                self._add_plain(line[position:start])
            if mark is None:
                break
            token = mark[0]
            position = mark.end()
            if token == ";":
                yield self._take_line(has_semicolon=True)
            elif token == "\r":
                yield from self._end_line()
            elif token in "()":
                self._bracket_depth = max(0, self._bracket_depth + (1 if token == "(" else -1))
                self._add(token, token)
            else:
                position = self._scan_span(line, start)
        yield from self._end_line()

    def finish(self) -> Iterator[LogicalLine]:
        """Yield the logical line that is open at the end of the script."""
        if self._comment:  # it may have swallowed a WHERE, so the server must see it and refuse the statement
            self._add("".join(self._comment), "/*")
        if self._text:
            yield self._take_line(is_unfinished=True)

    def _statement_code(self, pieces_max: int | None = None) -> str:
        """Return the code of the current statement, or its beginning."""
        code = "".join(self._code[:pieces_max])
        if not self._earlier_code or begins_with_verb(code):
            return code
        return " ".join([*self._earlier_code[:pieces_max], code])

    def _has_table_rules(self) -> bool:
        return self._tables or _TABLE_STATEMENT_IN_TREE.match(self._statement_code(_HEAD_PIECES_MAX)) is not None

    def _quotes(self) -> _Quotes:
        return _TABLE_QUOTES if self._has_table_rules() else self._tree_quotes

    def _scan_span(self, line: str, start: int) -> int:
        """Read a string, quoted name or comment, or else one character. Return the position after it."""
        if line[start] in "-/":
            if self._begins_comment(line, start):
                return self._scan_comment(line, start)
        elif quoted := (quotes := self._quotes()).closed.match(line, start):
            self._add(quoted[0], _code_of_quoted(quoted[0]))
            return quoted.end()
        elif quote := quotes.opening.match(line, start):
            self._add(line[start:], _code_of_quoted(quote[0]))
            self._quote = quote[0]
            return len(line)
        self._add(line[start], line[start].upper())
        return start + 1

    def _continue_quote(self, line: str) -> int:
        quoted = self._quotes().closed.match(self._quote + line)
        end = len(line) if quoted is None else quoted.end() - len(self._quote)
        self._text.append(line[:end])
        self._line_has_token = True
        if quoted is not None:
            self._quote = ""
        return end

    def _begins_comment(self, line: str, position: int) -> bool:
        """Return whether a `--` or `/*` begins a comment. In the tree's SQL, it can be a part of a name or formula."""
        if self._has_table_rules():
            return True
        if not self._line_has_token:
            return _TREE_COMMENT_AT_START.match(line, position) is not None
        if _TREE_COMMENT_IN_QUERY.match(line, position):
            return True
        return _TREE_COMMENT.match(line, position) is not None and not _SELECT.search(self._statement_code())

    def _scan_comment(self, line: str, start: int) -> int:
        self._line_has_comment = True
        comment = _COMMENT.match(line, start)
        if comment is None:
            self._comment.append(line[start:])
            return len(line)
        if line[start] == "/":
            self._add_block_comment(comment[0])
        elif self._tables and not _is_spaced_dashes(line, start):  # the audit log and a view's definition show it
            self._gap.append(comment[0] + "\n")
        return comment.end()

    def _continue_comment(self, line: str) -> int:
        self._line_has_comment = True
        comment = _COMMENT.match(f"/*{line}")
        end = len(line) if comment is None else comment.end() - len("/*")
        self._comment.append(line[:end])
        if comment is not None:
            self._add_block_comment("".join(self._comment))
            self._comment.clear()
        return end

    def _add_block_comment(self, comment: str) -> None:
        self._has_inner_comment |= _INNER_COMMENT.search(comment) is not None
        self._gap.append(comment if self._tables else " ")

    def _add_plain(self, text: str) -> None:
        """Add text without quotes, comments or brackets."""
        words = text.strip()
        before, _, after = text.partition(words) if words else (text, "", "")
        if before:
            self._gap.append(before)
        if words:
            self._add(words, words.upper())
        if after:
            self._gap.append(after)

    def _add(self, text: str, code: str) -> None:
        gap = "".join(self._gap)
        self._gap.clear()
        if not self._text:
            self._leading_gap = gap
            self._first_line_number = self._line_number
        elif gap:
            self._text.append(gap)
            self._code.append(" ")
        self._text.append(text)
        self._code.append(code)
        self._line_has_token = True

    def _end_line(self) -> Iterator[LogicalLine]:
        has_token, has_comment = self._line_has_token, self._line_has_comment
        self._line_has_token = self._line_has_comment = False
        if self._quote or self._comment:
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
        line = LogicalLine(
            self._leading_gap,
            "".join(self._text),
            code,
            has_semicolon,
            is_unfinished,
            self._has_inner_comment,
            self._first_line_number,
        )
        if has_semicolon or begins_with_verb(code):
            self._earlier_code.clear()
        if not (has_semicolon or self._tables):
            self._earlier_code.append(code)
        self._has_inner_comment = False
        if switch := _SET_DIALECT.fullmatch(code):
            self._tables = switch[1] == "TABLE"
        self._leading_gap = ""
        self._text.clear()
        self._code.clear()
        self._bracket_depth = 0
        self._line_has_token = False
        return line


def _code_of_quoted(text: str) -> str:
    return '""' if text[0] in '"`' else "''"


def _is_spaced_dashes(line: str, position: int) -> bool:
    """Return whether the line has ` -- ` here, which begins a comment in every dialect."""
    return line[max(0, position - 1) : position + 3].split() == ["--"]


def logical_lines(lines: Iterable[str], dialect: Dialect, tables: bool) -> Iterator[LogicalLine]:
    """Yield the logical lines of a script as soon as each is read. `tables` tells if it begins in a table session."""
    scanner = _Scanner(dialect, tables)
    for line in lines:
        yield from scanner.scan(line.removesuffix("\n").removesuffix("\r"))
    yield from scanner.finish()
