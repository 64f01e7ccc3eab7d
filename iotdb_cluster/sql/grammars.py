"""What the parsers of both dialects share: grammars whose rules are functions, and the statements that they make."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from lark import Lark
from lark.exceptions import UnexpectedToken
from lark.lexer import Lexer

from iotdb_cluster.common.parser_tables import lalr_parser
from iotdb_cluster.errors import CallerError, check
from iotdb_cluster.sql.lexer import Source, syntax_error
from iotdb_cluster.sql.statements import Statement
from iotdb_cluster.sql.times import too_deep


def soft(rule: Callable[..., Any]) -> Callable[[list[Any]], Any]:
    """The rule as lark calls it. An error of meaning becomes the rule's value and thus the statement's.

    A text that is both wrong in meaning and, further on, in syntax is answered with the error of syntax: so what is
    found while the parser is still reading waits until it has read all.
    """

    def call(children: list[Any]) -> Any:
        for child in children:
            if isinstance(child, CallerError):
                return child
        try:
            return rule(*children)
        except CallerError as error:
            return error

    return call


def grammar_of(text: str, terminals: Iterable[str], lexer: type[Lexer], builder: Any) -> Lark:
    """The grammar; `builder` has a method for each of its rules, which is called at the rule's end."""
    declared = f"\n%declare {' '.join(sorted(terminals))}\n"
    return lalr_parser(text + declared, lexer, builder)


def statement_by(grammar: Lark, source: Source, complaint: Callable[[UnexpectedToken], str]) -> Statement:
    """The statement that a grammar makes of the text; raises CallerError (401 with the `complaint`, 303)."""
    try:
        # lark takes any object where the lexer is one's own.
        statement: Any = grammar.parse(source)
    except UnexpectedToken as error:
        at_end = error.token.type == "$END"
        position = len(source.text) if at_end else (error.token.start_pos or 0)
        raise syntax_error(source.text, position, complaint(error)) from None
    except RecursionError:
        raise too_deep() from None
    if isinstance(statement, CallerError):
        raise statement
    check(isinstance(statement, Statement), "the grammar made a %s", type(statement).__name__)
    result: Statement = statement
    return result
