"""The strings, quoted names and comments of each SQL dialect.

Every lexer builds its patterns from these definitions, as do the shells and the masking of passwords. The console gets
them in a generated file. Programs that disagree on where a comment ends would run different statements.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class Span:
    """A kind of string, quoted name or comment, as regular expressions that need no flags.

    Between `opening` and `closing` are any number of `plain` characters and `special` sequences, such as escapes.
    """

    opening: str
    plain: str
    special: str
    closing: str

    @property
    def content(self) -> str:
        return f"{self.plain}*+(?>(?:{self.special}){self.plain}*+)*+" if self.special else f"{self.plain}*+"

    @property
    def closed(self) -> str:
        """The pattern of a complete span."""
        return f"{self.opening}{self.content}{self.closing}"

    @property
    def filled(self) -> str:
        """The pattern of a complete span that is not empty."""
        return f"{self.opening}(?={self.plain}|{self.special}){self.content}{self.closing}"

    @property
    def open_ended(self) -> str:
        """The pattern of a span that takes the rest of the text if it is not closed."""
        return rf"{self.opening}{self.content}(?:{self.closing}|[\s\S]*)"

    def bounded(self, chars_max: int) -> str:
        """Return the pattern of a short, complete span, with which a search takes linear time."""
        unit = f"{self.plain}|{self.special}" if self.special else self.plain
        return f"{self.opening}(?>{unit}){{0,{chars_max}}}+{self.closing}"


def _doubling(quote: str) -> Span:
    return Span(quote, f"[^{quote}]", 2 * quote, quote)


def _escaping(quote: str) -> Span:
    return Span(quote, rf"[^{quote}\\]", r"\\[\s\S]", quote)


def unambiguous(quote: str) -> str:
    """Return a pattern for quoted text on whose end all dialects agree, because no backslash precedes a quote."""
    return Span(quote, rf"[^{quote}\\]", rf"\\(?!{quote})|{2 * quote}", quote).closed


SINGLE_QUOTED: Final = _doubling("'")
DOUBLE_QUOTED: Final = _doubling('"')
BACKQUOTED: Final = _doubling("`")
ESCAPING_SINGLE_QUOTED: Final = _escaping("'")
ESCAPING_DOUBLE_QUOTED: Final = _escaping('"')

LETTER: Final = r"(?:[A-Za-z_]|[^\x00-\x7f])"  # of PostgreSQL's names
DOLLAR_TAG: Final = rf"\$(?:{LETTER}(?>{LETTER}|[0-9])*+)?\$"
_SAME_TAG = "(?-i:(?P=tag))"
DOLLAR_QUOTED: Final = Span(f"(?P<tag>{DOLLAR_TAG})", "[^$]", rf"(?!{_SAME_TAG})\$", _SAME_TAG)  # once in a pattern
E_STRING: Final = Span(r"[eE](?<!\w\w)'", r"[^'\\]", r"''|\\[\s\S]", "'")

LINE_COMMENT: Final = Span("--", r"[^\r\n]", "", "")
BLOCK_COMMENT: Final = Span(r"/\*", "[^*]", r"\*(?!/)", r"\*/")
UNNESTED_COMMENT: Final = Span(r"/\*", "[^*/]", r"\*(?!/)|/(?!\*)", r"\*/").closed  # PostgreSQL agrees on its end


@dataclass(frozen=True, slots=True)
class LexicalRules:
    """The spans of one dialect."""

    strings: tuple[Span, ...]
    names: tuple[Span, ...]
    comments: tuple[Span, ...] = ()

    @property
    def quotes(self) -> tuple[Span, ...]:
        return self.strings + self.names


COMMENTS: Final = (LINE_COMMENT, BLOCK_COMMENT)
TABLE: Final = LexicalRules((SINGLE_QUOTED, E_STRING, DOLLAR_QUOTED), (DOUBLE_QUOTED, BACKQUOTED), COMMENTS)
POSTGRES: Final = LexicalRules(TABLE.strings, (DOUBLE_QUOTED,), COMMENTS)  # its lexer also nests block comments
TREE: Final = LexicalRules((SINGLE_QUOTED, DOUBLE_QUOTED), (BACKQUOTED,))
LEGACY_TREE: Final = LexicalRules((ESCAPING_SINGLE_QUOTED, ESCAPING_DOUBLE_QUOTED), ())
INFLUXQL: Final = LexicalRules((), (ESCAPING_DOUBLE_QUOTED,))  # the supported statements have no strings


def closed(spans: Iterable[Span]) -> str:
    """Return a pattern for a complete span of any of these kinds."""
    return f"(?:{'|'.join(span.closed for span in spans)})"


def open_ended(spans: Iterable[Span]) -> str:
    """Return a pattern for a span of any of these kinds, which takes the rest of the text if it is not closed."""
    return f"(?:{'|'.join(span.open_ended for span in spans)})"


def opening(spans: Iterable[Span]) -> str:
    """Return a pattern without groups for the beginning of a span of any of these kinds."""
    return f"(?:{'|'.join(DOLLAR_TAG if span is DOLLAR_QUOTED else span.opening for span in spans)})"


# --- scripts of the tree ----------------------------------------------------------------------------------------------

# The tree's grammars have no comments, because `root.a--b` is a path and `a /*` a division. The shells and the console
# remove `COMMENTS` from a script where the following patterns match at the opening.
_MARK = opening(COMMENTS)
TREE_COMMENT_AT_START: Final = r"--(?![0-9])|/\*"  # before the first token of a line or statement
TREE_COMMENT_IN_QUERY: Final = rf"(?<=\s){_MARK}(?!\S)"  # after the word SELECT
TREE_COMMENT: Final = rf"(?<=\s)(?:{TREE_COMMENT_AT_START})"  # anywhere else

# The beginnings of the statements that a tree session reads by the rules of `TABLE`.
TABLE_STATEMENT_IN_TREE: Final = (
    r"\s*+(?:set\s+sql_dialect|show\s+current_(?:sql_dialect|database)"
    r"|(?:(?:show|purge)\s+)?undo"
    r"|create\s+(?:users|secret)|drop\s+(?:secret|password)|show\s+secrets"
    r"|(?:create(?:\s+or\s+replace)?|preview|drop|show|replay|discard)\s+mqtt"
    r"|(?:create(?:\s+or\s+replace)?|preview|alter|refresh|drop|show\s+create)\s+alert|show\s+alerts"
    r"|(?:create|alter|test|drop)\s+receiver|show\s+receivers|(?:grant|revoke)\s+notify\s+on\s+receiver"
    r"|(?:create|alter|drop|flush|verify)\s+(?:link|site)|show\s+(?:links|sites))\b"
)
