"""Runs a lark grammar whose rules are methods. Both grammars use this."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from lark import Lark
from lark.exceptions import UnexpectedToken
from lark.lexer import Lexer

from iotdb_cluster.common.errors import CallerError, InvariantViolation, check
from iotdb_cluster.common.limits import STATEMENT_CHARS_MAX
from iotdb_cluster.common.parser_tables import lalr_parser
from iotdb_cluster.sql.source import SOURCE, ParseSource, syntax_error
from iotdb_cluster.sql.times import too_deep

type Rule = Callable[..., Any]

_EXPECTED_SHOWN_MAX = 16
_TERMINAL_NAMES = {
    "_COMMA": "','",
    "_DOT": "'.'",
    "_LPAR": "'('",
    "_RPAR": "')'",
    "_LSQUARE": "'['",
    "_RSQUARE": "']'",
    "_SEMICOLON": "';'",
    "STAR": "'*'",
    "MINUS": "'-'",
    "PLUS": "'+'",
    "EQ": "OPERATOR_EQ",
    "GT": "'>'",
    "GE": "'>='",
    "LT": "'<'",
    "LE": "'<='",
    "NE": "OPERATOR_NEQ",
    "_AND": "OPERATOR_AND",
    "_OR": "OPERATOR_OR",
    "_NOT": "OPERATOR_NOT",
    "_IN": "OPERATOR_IN",
    "_CONTAINS": "OPERATOR_CONTAINS",
    "_LAST_AS_NAME": "LAST",
    "NAN": "NaN",
    "SINGLE_QUOTED": "SINGLE_QUOTE_STRING_LITERAL",
    "DOUBLE_QUOTED": "DOUBLE_QUOTE_STRING_LITERAL",
    "$END": "<EOF>",
}


class TreeBuilder:
    """The callbacks of a lark grammar: one attribute per rule, which lark calls with the rule's children."""

    def __init__(self, defaults: Mapping[str, Rule], *groups: object) -> None:
        rules: dict[str, Rule] = {"start": lambda statement: statement}
        for group in groups:
            methods = {name: getattr(group, name) for name in dir(group) if not name.startswith("_")}
            check(not rules.keys() & methods.keys(), "duplicate rules: %s", rules.keys() & methods.keys())
            rules |= methods
        for name, rule in {**defaults, **rules}.items():
            setattr(self, name, _deferring_errors(rule))


def _deferring_errors(rule: Rule) -> Callable[[list[Any]], Any]:
    """Make a semantic error the value of its rule, so that a syntax error later in the text takes precedence."""

    def call(children: list[Any]) -> Any:
        for child in children:
            if isinstance(child, CallerError):
                return child
        try:
            return rule(*children)
        except CallerError as error:
            return error

    return call


def build_parser(text: str, terminals: Iterable[str], lexer: type[Lexer], builder: TreeBuilder) -> Lark:
    return lalr_parser(f"{text}\n%declare {' '.join(sorted(terminals))}\n", lexer, builder)


def _mismatch_error(source: ParseSource, error: UnexpectedToken) -> CallerError:
    at_end = error.token.type == "$END"
    expected = sorted({_TERMINAL_NAMES.get(name, name.lstrip("_")) for name in error.expected if "_ONLY_" not in name})
    listed = ", ".join(expected[:_EXPECTED_SHOWN_MAX]) + (", ..." if len(expected) > _EXPECTED_SHOWN_MAX else "")
    expectation = listed if len(expected) == 1 else f"{{{listed}}}"
    position = len(source.text) if at_end else (error.token.start_pos or 0)
    shown = "<EOF>" if at_end else source.excerpt(str(error.token), position)
    return syntax_error(source.text, position, f"mismatched input '{shown}' expecting {expectation}")


def run_parser[T](parser: Lark, source: ParseSource, kind: type[T]) -> T:
    """Parse the source and return its syntax tree, which must be an instance of `kind`. Raises CallerError."""
    if len(source.text) > STATEMENT_CHARS_MAX:
        raise syntax_error("", 0, f"the statement has {len(source.text)} characters, more than {STATEMENT_CHARS_MAX}")
    token = SOURCE.set(source)
    try:
        result: object = parser.parse(source)  # a custom lexer may take any object
    except UnexpectedToken as error:
        raise _mismatch_error(source, error) from None
    except RecursionError:
        raise too_deep() from None
    finally:
        SOURCE.reset(token)
    if isinstance(result, CallerError):
        raise result
    if not isinstance(result, kind):
        raise InvariantViolation(f"the grammar produced a {type(result).__name__}")
    return result
