"""Finds the parameter markers in a statement of a table session."""

from __future__ import annotations

from iotdb_cluster.common.limits import STATEMENT_TOKENS_MAX
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.table_sql.errors import too_complex
from iotdb_cluster.table_sql.parse.literals import escaped_string, marker_tokens, split_statement
from iotdb_cluster.table_sql.parse.parser import parse
from iotdb_cluster.tables.errors import syntax_error
from iotdb_cluster.tables.parsing.parser import is_query


def number_markers(text: str) -> tuple[str, int]:
    """Replace each `?` by $1, $2 and so on, and return the text with the number of its parameters.

    With numbers, a part of the statement can be evaluated by itself. Raises CallerError if a query has invalid syntax.
    """
    pieces: list[str] = []
    count = 0
    for token in interruptible(marker_tokens(text)):
        if token.lastgroup == "parameter":
            raise syntax_error(f"write ? instead of {token[0]}")
        if len(pieces) > 2 * STATEMENT_TOKENS_MAX or count > STATEMENT_TOKENS_MAX:  # spaces count too
            raise too_complex()
        if token.lastgroup == "invalid":  # the parser reports it
            pieces.append(text[token.start() :])
            break
        if token.lastgroup == "list":
            numbers = range(count + 1, count + 1 + token[0].count("?"))
            pieces.append(token[0].replace("?", " ${} ").format(*numbers))
            count += len(numbers)
        else:  # only the lexer of queries knows E'...' and $$...$$, and the others must see the same strings
            pieces.append(f" {escaped_string(token[0]).text}" if token.lastgroup == "escaped" else token[0])
    numbered = "".join(pieces).strip()
    if is_query(numbered):
        try:
            parse(split_statement(numbered))
        except RecursionError:
            raise too_complex() from None
    return numbered, count
