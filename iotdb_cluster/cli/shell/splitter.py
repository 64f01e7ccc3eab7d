"""Splits typed, pasted or piped text into statements.

A statement ends at a `;` outside quotes, or at the end of its line. It continues on the next line if a quote or a
bracket is open, if the line ends with a comma or an operator, or if the next line begins with a word that cannot start
a statement, such as FROM or WHERE. ` -- ` starts a comment.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from iotdb_cluster.dialects import DEFAULT_DIALECT, DIALECTS, Dialect

_FIRST_WORD = re.compile(r"\s*([A-Za-z_]+|\S)?")
# A line that starts with one of these continues the statement of the previous line.
_WORDS = """
FROM WHERE AND OR NOT VALUES GROUP ORDER LIMIT OFFSET SLIMIT SOFFSET FILL ALIGN DISABLE WITHOUT WITH TO ON TAGS
ATTRIBUTES USING BY AS IN LIKE REGEXP PRIVILEGES INTO LEVEL DATATYPE ENCODING COMPRESSOR COMPRESSION
HAVING ALIGNED UPSERT CASE WHEN THEN ELSE END BETWEEN IS NULLS
JOIN INNER LEFT RIGHT FULL CROSS ASOF UNION INTERSECT EXCEPT WINDOW FOR USER PASSWORD
) ( , . = + - * / % [ ] < >
"""
_CONTINUATION_WORDS = frozenset(_WORDS.split())
_INCOMPLETE_END = re.compile(
    r"(?:[,(=+\-<>.]|(?<![\w.])(?:SELECT|FROM|WHERE|AND|OR|NOT|INTO|VALUES|BY|TO|ON|WITH|IN))\s*\Z", re.IGNORECASE
)
_OPEN_WORDS = r"HAVING|CASE|WHEN|THEN|ELSE|BETWEEN|JOIN|(?:UNION|INTERSECT|EXCEPT)(?:\s+ALL|\s+DISTINCT)?"
_OPEN_SELECT = (
    rf"(?:SELECT|FROM|EXPLAIN|WITH)\b.*(?:[/%]|(?<![\w.])(?:{_OPEN_WORDS}))|WITH\b(?!.*\)\s*(?:SELECT|FROM)\b).*"
)
_OPEN_EXPLAIN = r"EXPLAIN(?:\s+ANALYZE)?(?:\s+VERBOSE)?"
_OPEN_CQ = r"CREATE\s+(?:CQ|CONTINUOUS\s+QUERY)\b(?!.*\sEND\s*\Z).*"
_OPEN_VIEW = rf"CREATE\s+(?:OR\s+REPLACE\s+)?MATERIALIZED\s+VIEW\b(?:(?!.*\bSELECT\b).*|.*\s(?:{_OPEN_WORDS}))"
_OPEN_LINK = r"CREATE\s+(?:LINK\b(?!.*\sPASSWORD\s*\S)|SITE\b(?!.*\sDATABASE\s+\S)).*"
_INCOMPLETE = re.compile(
    rf"\s*(?:{_OPEN_SELECT}|{_OPEN_EXPLAIN}|{_OPEN_CQ}|{_OPEN_VIEW}|{_OPEN_LINK})\s*", re.IGNORECASE | re.DOTALL
)
_TOKEN = re.compile(r"""'[^']*'|"[^"]*"|[\w.]+|[()]""")
# Quotes and brackets in an unquoted file name are ordinary characters.
_IMPORT = r"""\s*(?i:import)[ \t]+[^'"\s;](?:(?!\s--(?:\s|\Z))[^;\n])*"""
_PLAIN_IMPORT = re.compile(_IMPORT)
_LINE_END = re.compile(r"\r\n|\r|\n")


class _Quoting:
    """The patterns that depend on how a dialect quotes. A backslash escapes only in 0.12."""

    def __init__(self, dialect: Dialect) -> None:
        inside = r"(?>\\.|[^{0}\\])*+" if dialect.grammar.backslash_escapes else r"[^{0}]*+"
        opened = [quote + inside.format(quote) for quote in "'\""]
        name = r"`[^`\n]*+`"
        self.plain = re.compile(rf"""[^'"`;()]++|{opened[0]}'|{opened[1]}"|{name}|`""", re.DOTALL)
        kept = rf"""(?:\A|(?<=;)){_IMPORT}|{opened[0]}(?:'|\Z)|{opened[1]}(?:"|\Z)|{name}"""
        self.comments = re.compile(rf"({kept})|(?:^|(?<=\s))--(?=\s|\Z)[^\n]*", re.DOTALL | re.MULTILINE)

    def without_comments(self, text: str) -> str:
        return self.comments.sub(r"\1", text) if "--" in text else text

    def cut(self, text: str) -> tuple[list[str], str, int, bool]:
        """Split text at semicolons outside quotes.

        Return the complete statements, the rest, the rest's bracket depth, and whether it ends inside a quote.
        """
        pieces: list[str] = []
        start = position = depth = 0
        while position < len(text):
            skipped = (position == start and _PLAIN_IMPORT.match(text, start)) or self.plain.match(text, position)
            if skipped:
                position = skipped.end()
            elif text[position] in "'\"":
                return pieces, text[start:], depth, True
            else:
                if text[position] == ";":
                    pieces.append(text[start:position])
                    start, depth = position + 1, 0
                else:
                    depth = max(0, depth + (1 if text[position] == "(" else -1))
                position += 1
        return pieces, text[start:], depth, False


_QUOTING = {dialect: _Quoting(dialect) for dialect in DIALECTS}


def split_lines(text: str) -> list[str]:
    """Split at line ends only; `str.splitlines` also splits at characters that a string literal may contain."""
    return _LINE_END.split(text)


def is_incomplete(text: str, dialect: Dialect = DEFAULT_DIALECT) -> bool:
    """Return whether the text ends in a statement that is certainly incomplete."""
    quoting = _QUOTING[dialect]
    _, rest, depth, quoted = quoting.cut(quoting.without_comments(text))
    if _PLAIN_IMPORT.fullmatch(rest):
        return False
    return quoted or depth > 0 or _INCOMPLETE_END.search(rest) is not None or _INCOMPLETE.fullmatch(rest) is not None


def _first_word(text: str) -> str:
    match = _FIRST_WORD.match(text)
    return "" if match is None else (match[1] or "").upper()


def _awaits_select_list(text: str) -> bool:
    """Return whether a statement ends with a query that has only its FROM clause so far."""
    if _first_word(text) not in ("FROM", "WITH", "EXPLAIN", "INSERT", "CREATE", "SELECT"):
        return False
    clauses: list[str] = []
    depth = 0
    for token in map(str.upper, _TOKEN.findall(text)):
        depth += (token == "(") - (token == ")")
        if depth == 0 and token in ("UNION", "INTERSECT", "EXCEPT"):
            clauses.clear()
        elif depth == 0 and token in ("SELECT", "FROM", "WHERE", "ORDER", "LIMIT", "LINK", "MQTT"):
            clauses.append(token)
    return clauses == ["FROM"]


def _is_continuation(line: str, before: str) -> bool:
    word = _first_word(line)
    return word in _CONTINUATION_WORDS or (word == "SELECT" and _awaits_select_list(before))


def split_statements(lines: Iterable[str], dialect: Dialect = DEFAULT_DIALECT) -> Iterator[str]:
    """Yield the non-blank statements of a text, each as soon as its end is known."""
    quoting, rest = _QUOTING[dialect], ""
    for raw_line in lines:
        line = raw_line.rstrip("\r\n")
        text = quoting.without_comments(f"{rest}\n{line}" if rest.strip() else line)
        if line.strip() and text.rstrip() == rest.rstrip():
            continue  # a line with only a comment does not end a statement
        if (
            rest.strip()
            and not is_incomplete(rest, dialect)
            and not _is_continuation(quoting.without_comments(line), rest)
        ):
            yield rest.strip()
            text = quoting.without_comments(line)
        pieces, rest, _, quoted = quoting.cut(text)
        if not quoted:
            rest = rest.rstrip("\r\n")
        for piece in pieces:
            if piece.strip():
                yield piece.strip()
    if rest.strip():
        yield rest.strip()
