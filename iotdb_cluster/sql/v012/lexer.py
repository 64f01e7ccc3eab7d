"""The lexer for 0.12. The longest match wins, and a keyword wins over a name of the same length.

Names may start with a digit and contain `-`, `:`, `+`, `/` and `&`, so most numbers, durations and dates also have the
shape of a name. The lexer therefore finds the extent of a name first, and then classifies it.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from importlib.resources import files

from lark.common import LexerConf
from lark.lexer import Lexer, Token

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.lexical_rules import ESCAPING_DOUBLE_QUOTED, ESCAPING_SINGLE_QUOTED, LEGACY_TREE, opening
from iotdb_cluster.common.limits import STATEMENT_DEPTH_MAX, STATEMENT_TOKENS_MAX
from iotdb_cluster.common.password_masking import masked_excerpt
from iotdb_cluster.sql.lexer import SHARED_SYMBOLS
from iotdb_cluster.sql.source import ParseSource, abbreviate, syntax_error

# Read at import: the first statement may be parsed on an event loop, which must not open files.
GRAMMAR = files("iotdb_cluster.sql.v012").joinpath("grammar.lark").read_text(encoding="utf-8")
# Keywords that may be a node of a path.
_NAME_WORDS = """
CREATE INSERT UPDATE DELETE SELECT SHOW GRANT INTO SET WHERE FROM TO BY DEVICE CONFIGURATION DESCRIBE SLIMIT LIMIT
UNLINK OFFSET SOFFSET FILL LINEAR PREVIOUS PREVIOUSUNTILLAST METADATA TIMESERIES TIMESTAMP PROPERTY WITH DATATYPE
COMPRESSOR STORAGE GROUP LABEL ADD UPSERT VALUES NOW LINK INDEX USING ON DROP MERGE LIST USER PRIVILEGES ROLE ALL OF
ALTER PASSWORD REVOKE LOAD WATERMARK_EMBEDDING UNSET TTL FLUSH TASK INFO VERSION REMOVE MOVE CHILD PATHS DEVICES COUNT
NODES LEVEL MIN_TIME MAX_TIME MIN_VALUE MAX_VALUE AVG FIRST_VALUE SUM LAST_VALUE LAST DISABLE ALIGN COMPRESSION TIME
ATTRIBUTES TAGS RENAME FULL CLEAR CACHE SNAPSHOT FOR SCHEMA TRACING OFF SYSTEM READONLY WRITABLE GLOBAL PARTITION DESC
ASC TRUE FALSE INT32 INT64 FLOAT DOUBLE BOOLEAN TEXT PLAIN PLAIN_DICTIONARY RLE DIFF TS_2DIFF GORILLA REGULAR
UNCOMPRESSED SNAPPY GZIP LZO PAA PLA LZ4
"""
NAME_KEYWORDS = frozenset(_NAME_WORDS.split())
# Keywords that cannot be a node of a path.
_RESERVED_WORDS = """
AFTER ALIAS AND ANY AS AUTOREGISTER BEFORE BITMAP CONCAT CONTAIN CONTAINS DEBUG ENCODING EXPLAIN EXTREME FUNCTION
FUNCTIONS IN KILL LATEST LIKE LOCK NOT NULL OR ORDER PROCESSLIST QUERY REGEXP ROOT SGLEVEL START STOP TEMPORARY
TOLERANCE TOP TRIGGER TRIGGERS VERIFY WITHOUT
"""
KEYWORDS = NAME_KEYWORDS | frozenset(_RESERVED_WORDS.split())

# The grammar drops the terminals whose name begins with an underscore; ROOT is kept.
_WORD_TYPES = {word: f"_{word}" for word in KEYWORDS} | {"ROOT": "ROOT"}
_WORD_TYPES |= {"G": "_GLOBAL", "&": "_AND", "&&": "_AND", "+": "PLUS"}

_SYMBOLS = SHARED_SYMBOLS | {"*": "STAR", "!": "_NOT", "|": "_OR", "||": "_OR"}
# All types that a token can have; the grammar declares them.
_LITERALS = ("NAN", "INT", "EXPONENT", "DURATION", "DATETIME", "SINGLE_QUOTED", "DOUBLE_QUOTED")
TERMINALS = frozenset((*_WORD_TYPES.values(), *_SYMBOLS.values(), *_LITERALS, "ID", "NOW", "_LAST_AS_NAME"))
_NAME_START = "A-Za-z0-9_/@#$%&+\u2e80-\u9fff"
_NAME = f"[{_NAME_START}][{_NAME_START}:\\-]*+"
_TOKEN = re.compile(
    rf"[ \t\r\n]*+(?:(?P<word>{_NAME})"
    r"|(?P<symbol>[,.()\[\];*]|==?|>=?|<[=>]?|!=?|\|\|?|-)"
    rf"|(?P<SINGLE_QUOTED>{ESCAPING_SINGLE_QUOTED.closed})|(?P<DOUBLE_QUOTED>{ESCAPING_DOUBLE_QUOTED.closed})"
    rf"|(?P<open>{opening(LEGACY_TREE.quotes)})|(?P<other>.))",
    re.DOTALL,
)
_DATE = re.compile(
    r"[0-9]+[-/][0-9]+[-/][0-9]+"
    r"(?:(?:[tT]|[ \t\r\n]+)[0-9]+:[0-9]+:[0-9]+"
    # Without a fraction, a time with Z or with seconds in its offset is a valid name in this dialect.
    r"(?:\.(?:[0-9]{3}){1,3}(?:[zZ]\b|[+-][0-9]+:[0-9]+:[0-9]+)|(?:\.[0-9]+)?(?:[+-][0-9]+:[0-9]+)?))?"
)
_DATE_LIKE = re.compile(r"[0-9]++[-/][0-9]")
_DURATION = re.compile(r"(?>[0-9]++(?:mo|ms|us|ns|[ywdhms]))++", re.IGNORECASE)
_EXPONENT = re.compile(r"[0-9]+[eE][+-]?[0-9]+")
_INT = re.compile(r"[0-9]+")
_CALL = re.compile(r"[ \t\r\n]*\([ \t\r\n]*\)")


def _word_type(word: str) -> str:
    kind = _WORD_TYPES.get(word.upper())
    if kind is not None:
        return kind
    if "0" <= word[0] <= "9":
        if _INT.fullmatch(word):
            return "INT"
        if _EXPONENT.fullmatch(word):
            return "EXPONENT"
        if _DURATION.fullmatch(word):
            return "DURATION"
        if _DATE.fullmatch(word):
            return "DATETIME"
    return "NAN" if word == "NaN" else "ID"


def _scan(text: str) -> Iterator[tuple[str, str, int]]:
    """Yield (type, text, position) of each token."""
    position = 0
    end = len(text)
    match_token = _TOKEN.match
    while position < end:
        match = match_token(text, position)
        if match is None:  # only blanks are left
            return
        kind = match.lastgroup
        value = match[kind] if kind else ""
        start = match.end() - len(value)
        position = match.end()
        if kind == "word":
            if "0" <= value[0] <= "9" and _DATE_LIKE.match(value):
                date = _DATE.match(text, start)
                # A date with a space or a dot in it is longer than the name that begins at the same position.
                if date is not None and date.end() > position:
                    position = date.end()
                    yield "DATETIME", date[0], start
                    continue
            yield _word_type(value), value, start
        elif kind == "symbol":
            yield _SYMBOLS[value], value, start
        elif kind in ("SINGLE_QUOTED", "DOUBLE_QUOTED"):
            yield kind, value, start
        else:
            closing = text.rfind(value, position) if kind == "open" else -1
            if closing < 0:
                raise syntax_error(
                    text, start, f"token recognition error at: '{abbreviate(masked_excerpt(text, start))}'"
                )
            # If only an escaped quote can end the string, its backslash is an ordinary character.
            position = closing + 1
            yield ("SINGLE_QUOTED" if value == "'" else "DOUBLE_QUOTED"), text[start:position], start


_AFTER_LAST_AS_NAME = frozenset(("_COMMA", "_DOT", "_AS", "_SEMICOLON"))


def _last_is_name(text: str, position: int) -> bool:
    """Return whether a LAST directly after SELECT is the name of a series, judging by the tokens that follow."""
    following = _scan(text[position : position + 4096])
    try:
        first = next(following, None)
        if first is None or first[0] in _AFTER_LAST_AS_NAME:
            return True
        if first[0] != "_FROM":
            return False
        second = next(following, None)
        return second is not None and second[0] == "ROOT"
    except CallerError:
        return False


class StatementLexer(Lexer):
    """The lark lexer of the 0.12 grammar. Its input is a `ParseSource`."""

    def __init__(self, _configuration: LexerConf) -> None:
        pass

    def lex(self, source: ParseSource) -> Iterator[Token]:  # type: ignore[override]
        """Yield the tokens. Raises CallerError (401) at an invalid character or if a size limit is exceeded."""
        text = source.text
        depth = 0
        previous_kind = ""
        for count, (kind, value, start) in enumerate(_scan(text)):
            if kind == "_LPAR":
                depth += 1
                if depth > STATEMENT_DEPTH_MAX:
                    raise syntax_error(text, start, f"more than {STATEMENT_DEPTH_MAX} nested parentheses")
            elif kind == "_RPAR":
                depth -= 1
            elif kind == "_LAST" and (previous_kind != "_SELECT" or _last_is_name(text, start + len(value))):
                kind = "_LAST_AS_NAME"
            elif kind == "_NOW" and _CALL.match(text, start + len(value)):
                kind = "NOW"
            if count >= STATEMENT_TOKENS_MAX:
                raise syntax_error(text, start, f"more than {STATEMENT_TOKENS_MAX} tokens")
            yield Token(kind, value, start)
            previous_kind = "_SELECT" if previous_kind == "_TOP" and kind == "INT" else kind
