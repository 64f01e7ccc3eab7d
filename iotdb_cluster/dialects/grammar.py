"""How each client version's SQL text is parsed: `Dialect.grammar`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class GrammarOptions:
    """The syntax options of one client version. The defaults describe current clients."""

    legacy_parser: bool = False  # all statements are read by the grammar in `sql.v012`
    backslash_escapes: bool = False  # a backslash escapes the next character of a string literal
    legacy_keywords: bool = False  # statements that 1.0 removed are accepted
    strict_names: bool = True  # a name of digits, or with any of `:@#${}`, needs backquotes
    dots_in_backquotes: bool = True  # a new series may have a name such as `a.b`
    legacy_select: bool = False  # SELECT has the clauses of 0.12, and no expressions but arithmetic in its select list
    into_paths: bool = False  # INTO lists whole series paths, and SELECT INTO has no result set


GRAMMAR_0_12 = GrammarOptions(legacy_parser=True, backslash_escapes=True, legacy_keywords=True)
GRAMMAR_0_13 = GrammarOptions(
    legacy_keywords=True, strict_names=False, dots_in_backquotes=False, legacy_select=True, into_paths=True
)
GRAMMAR_1_0 = GrammarOptions()
