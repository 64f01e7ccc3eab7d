"""How each client version's SQL text is parsed: `Dialect.grammar`."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class GrammarOptions:
    """The defaults describe current clients."""

    backslash_escapes: bool = False  # a backslash escapes the next character of a string literal
    legacy_keywords: bool = False  # statements that 1.0 removed are accepted


GRAMMAR_0_12 = GrammarOptions(backslash_escapes=True, legacy_keywords=True)
GRAMMAR_0_13 = GrammarOptions(legacy_keywords=True)
GRAMMAR_1_0 = GrammarOptions()
