"""The lexer for 0.13 and later.

No word is reserved. The lexer looks up which terminals the parser accepts next, so a word is a keyword only where the
grammar expects that keyword. The grammar therefore declares a keyword just by using it (`_DATABASE`).
"""

from __future__ import annotations

import re
from collections.abc import Container, Iterator
from importlib.resources import files
from itertools import islice
from typing import Any, ClassVar

from lark.common import LexerConf
from lark.lexer import Lexer, Token

from iotdb_cluster.common.lexical_rules import BACKQUOTED, ESCAPING_DOUBLE_QUOTED, ESCAPING_SINGLE_QUOTED, TREE, closed
from iotdb_cluster.common.limits import STATEMENT_DEPTH_MAX, STATEMENT_TOKENS_MAX
from iotdb_cluster.sql.source import ParseSource, syntax_error
from iotdb_cluster.sql.times import DATE

# Read at import: the first statement may be parsed on an event loop, which must not open files.
GRAMMAR = files("iotdb_cluster.sql").joinpath("grammar.lark").read_text(encoding="utf-8")
TERMINALS = frozenset(re.findall(r"\b_?[A-Z][A-Z_]*\b", re.sub("//.*", "", GRAMMAR)))
SHARED_SYMBOLS = {  # the 0.12 lexer has them too
    ",": "_COMMA",
    ".": "_DOT",
    "(": "_LPAR",
    ")": "_RPAR",
    "[": "_LSQUARE",
    "]": "_RSQUARE",
    ";": "_SEMICOLON",
    "-": "MINUS",
    "=": "EQ",
    "==": "EQ",
    ">": "GT",
    ">=": "GE",
    "<": "LT",
    "<=": "LE",
    "!=": "NE",
    "<>": "NE",
}
SYMBOLS = SHARED_SYMBOLS | {
    "+": "PLUS",
    "/": "DIV",
    "%": "MOD",
    "!": "_BANG",
    "&": "AND",
    "&&": "AND",
    "|": "OR",
    "||": "OR",
}
_LITERALS = {"date": "DATETIME", "real": "REAL", "binary": "BINARY", "string": "STRING", "quoted": "ID"}
_OTHERS = ("INT", "PATTERN", "STAR", "KEY", "REST", "_ONLY_SELECT", "_ONLY_EXPRESSION")
_WORD_TYPES: dict[str, str] = {
    name.lstrip("_"): name for name in TERMINALS - {*SYMBOLS.values(), *_LITERALS.values(), *_OTHERS}
}
_WORD_TYPES |= {"AND": "AND", "OR": "OR", "TIMESTAMP": "TIME"}
KEYWORDS = frozenset(_WORD_TYPES)

_CLAUSES = frozenset(("_SELECT", "_INSERT", "_INTO", "_FROM", "_WHERE", "_GROUP", "_HAVING", "_FILL", "_ORDER", "_END"))
_PATH_CLAUSES = ("", "_INSERT", "_INTO", "_FROM")  # in these a star is never a multiplication
_BEFORE_PATH = ("_SELECT", "_LAST", "_WHERE", "_COMMA", "_LPAR", "AND", "OR")
_NODES = ("ROOT", "ID", "PATTERN")
# These words are assumed not to start an operand, where that decides what the preceding word or star is.
_AFTER_OPERAND_WORDS = """
SELECT INTO FROM WHERE GROUP ORDER BY HAVING FILL LIMIT OFFSET SLIMIT SOFFSET ALIGN AS AND OR IN CONTAINS IS
BETWEEN LIKE REGEXP WHEN THEN ELSE END ASC DESC NULLS FIRST FOR ALIGNED VALUES INSERT DELETE
"""
_AFTER_OPERAND = frozenset(_AFTER_OPERAND_WORDS.split())

_NAME = "[A-Za-z0-9_:@#${}\u2e80-\u9fff]"
_BLANK = r"[ \t\r\n]*+"
_ANY = (
    rf"(?P<date>{DATE})|(?P<binary>X'[^']*+')"
    r"|(?P<real>[0-9]++\.(?:[0-9]++(?:[eE][+-]?[0-9]++)?)?|\.[0-9]++(?:[eE][+-]?[0-9]++)?"
    rf"|[0-9]++[eE][+-]?[0-9]++(?!{_NAME}))"
    rf"|(?P<word>{_NAME}++)|(?P<star>\*\*?)|(?P<symbol>[,.()\[\];+/%-]|==?|>=?|<[=>]?|!=?|&&?|\|\|?)"
    rf"|(?P<string>{closed(TREE.strings)})|(?P<quoted>{BACKQUOTED.filled})|(?P<other>.)"
)
_TOKEN = re.compile(rf"{_BLANK}(?:{_ANY})", re.DOTALL)
# Within a path, a dot followed by digits is not a number: root.mill.2nd_floor.
_AFTER_NODE = re.compile(rf"{_BLANK}(?:(?P<dot>\.)|{_ANY})", re.DOTALL)
_AFTER_DOT = re.compile(rf"{_BLANK}(?:(?P<node>{_NAME}++)|{_ANY})", re.DOTALL)
_WORD = re.compile(rf"{_NAME}++")
_STARS = re.compile(rf"{_BLANK}(\*\*?)")
_NEXT = re.compile(rf"{_BLANK}({_NAME}++|.|\Z)", re.DOTALL)
_DOUBLE_QUOTED = re.compile(ESCAPING_DOUBLE_QUOTED.filled)
_WITH_SIGNS = re.compile(rf"{_NAME}++(?>[-+/%]++{_NAME}*+)++\*?")
_WITH_BRACKETS = re.compile(rf"{_NAME}*+\[{_NAME}*+\]{_NAME}*+")
_ESCAPED = re.compile(f"{ESCAPING_SINGLE_QUOTED.closed}(?!')")
# A SELECT whose quotes are balanced if a backslash escapes the next character of a string.
_SELECT_WITH_ESCAPES = re.compile(
    rf"\s*+(?i:select)(?>[^'\"\\]++|{_ESCAPED.pattern}|{_DOUBLE_QUOTED.pattern})*+", re.DOTALL
)
_NUMBER_NEXT = re.compile(rf"{_BLANK}\.?[0-9]")


def _peek(text: str, position: int) -> str:
    """Return the next word in upper case, or else the next character; "" at the end."""
    match = _NEXT.match(text, position)
    return match[1].upper() if match else ""


def has_word(text: str, word: str, position: int) -> bool:
    """Return whether a token from this position on is the upper-case word. Strings and quoted names are not words."""
    tokens = islice(_TOKEN.finditer(text.rstrip(), position), STATEMENT_TOKENS_MAX)
    return any((token["word"] or "").upper() == word for token in tokens)


def _starts_operand(text: str, position: int) -> bool:
    following = _peek(text, position)
    return following not in _AFTER_OPERAND if _WORD.match(following) else following in ("'", '"', "`", "(", "!")


def _is_keyword(kind: str, text: str, end: int) -> bool:
    """Return whether a word is a keyword rather than a name, at a position where the grammar accepts both."""
    if kind in ("_NOT", "_LAST"):
        return _starts_operand(text, end) or _peek(text, end) == "*"
    if kind == "CASE":
        return _starts_operand(text, end) or _peek(text, end) == "WHEN"
    if kind == "_TOP":
        return _peek(text, end).isdecimal()
    return kind != "CAST" or _peek(text, end) == "("


def _word_type(word: str, expected: Container[str], source: ParseSource, end: int) -> str:
    kind = _WORD_TYPES.get(word.upper())
    if kind is not None and kind in expected and ("ID" not in expected or _is_keyword(kind, source.text, end)):
        return kind
    if kind in ("ROOT", "TIME") and ("_SELECT" in source.clauses or "_INSERT" in source.clauses):
        return kind  # not valid as an alias or a measurement
    if word.isdecimal():
        return "INT"
    return "KEY" if "KEY" in expected and _peek(source.text, end) in ("=", "CONTAINS") else "ID"


def _trailing_wildcard(text: str, end: int, clause: str) -> re.Match[str] | None:
    """Match the stars after a name, unless they are a multiplication."""
    stars = _STARS.match(text, end)
    if stars is None or clause in _PATH_CLAUSES:
        return stars
    if _NUMBER_NEXT.match(text, stars.end()) or (stars[1] == "*" and _starts_operand(text, stars.end())):
        return None
    return stars


def _read_token(
    source: ParseSource, match: re.Match[str], expected: Container[str], clause: str
) -> tuple[str, str, int]:
    """Return the type, text and end of the token that starts with this match."""
    text, group, end = source.text, match.lastgroup or "", match.end()
    value = match[group]
    if group in ("symbol", "dot"):
        return SYMBOLS[value], value, end
    if group == "word":
        kind = _word_type(value, expected, source, end)
    elif group == "node":
        kind = "ROOT" if value.upper() == "ROOT" else "ID"
    elif group == "star":
        if value == "*" and "STAR" in expected:
            return "STAR", value, end
        name = _WORD.match(text, end)
        if name is None:
            return "PATTERN", value, end
        kind, value, end = "PATTERN", value + name[0], name.end()
    elif group == "other":
        raise syntax_error(text, end - 1, f"token recognition error at: '{value}'")
    else:
        return _LITERALS[group], value, end
    stars = _trailing_wildcard(text, end, clause) if kind in ("ID", "PATTERN") else None
    return (kind, value, end) if stars is None else ("PATTERN", value + stars[1], stars.end())


def _legacy_name(text: str, start: int, previous_kind: str, clause: str) -> re.Match[str] | None:
    """Match a name that only 0.13 allows: double-quoted, `a[b]`, or `d-1` (which is arithmetic in a select list)."""
    if previous_kind != "_DOT" and (
        clause not in ("_SELECT", "_WHERE") or previous_kind not in _BEFORE_PATH or text[start].isdigit()
    ):
        return None
    quoted = _DOUBLE_QUOTED.match(text, start)
    if quoted is None:
        return _WITH_BRACKETS.match(text, start) or (None if clause == "_SELECT" else _WITH_SIGNS.match(text, start))
    # These are strings: f(s, "key"="value") and IN ("a", "b").
    is_string = previous_kind != "_DOT" and _peek(text, quoted.end()) in (("=",) if clause == "_SELECT" else (",", ")"))
    return None if is_string else quoted


class ContextualLexer(Lexer):
    """A lark lexer that classifies words by the parser's state. Its input is a `ParseSource`."""

    __future_interface__: ClassVar = 2  # makes lark pass the parser's state

    def __init__(self, _configuration: LexerConf) -> None:
        pass

    def lex(self, lexer_state: Any, parser_state: Any) -> Iterator[Token]:
        """Yield the tokens. Raises CallerError at an invalid character or if a size limit is exceeded."""
        source: ParseSource = lexer_state.text
        text, states, stack = source.text, parser_state.parse_conf.states, parser_state.state_stack
        if source.start:
            yield Token(source.start, "", 0)
        position, depth, kind, clause = 0, 0, "", "_SELECT" if source.start else ""
        escapes = source.grammar.legacy_select and "\\'" in text and _SELECT_WITH_ESCAPES.fullmatch(text)
        for count in range(STATEMENT_TOKENS_MAX + 1):
            expected = states[stack[-1]]
            if "REST" in expected:
                yield Token("REST", "", position)
                return
            pattern = _AFTER_DOT if kind == "_DOT" else _AFTER_NODE if kind in _NODES else _TOKEN
            match = pattern.match(text, position)
            if match is None:
                return
            start = match.start(match.lastgroup or 0)
            legacy = source.grammar.legacy_select and "ID" in expected and _legacy_name(text, start, kind, clause)
            if legacy:
                kind, value, position = "PATTERN" if legacy[0][-1] == "*" else "ID", legacy[0], legacy.end()
            elif escapes and (string := _ESCAPED.match(text, start)):
                kind, value, position = "STRING", string[0], string.end()
            else:
                kind, value, position = _read_token(source, match, expected, clause)
            if kind in ("_LPAR", "_LSQUARE"):  # a time range mixes them: [0, 10)
                depth += 1
                if depth > STATEMENT_DEPTH_MAX:
                    raise syntax_error(text, start, f"more than {STATEMENT_DEPTH_MAX} nested parentheses")
            elif kind in ("_RPAR", "_RSQUARE"):
                depth -= 1
            elif kind in _CLAUSES and depth == 0:
                source.clauses[kind] = start
                clause = clause if kind == "_END" else kind  # END also closes a CASE
            if count == STATEMENT_TOKENS_MAX:
                raise syntax_error(text, start, f"more than {STATEMENT_TOKENS_MAX} tokens")
            yield Token(kind, value, start)
