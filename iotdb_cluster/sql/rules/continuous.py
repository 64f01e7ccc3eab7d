"""The grammar rules of continuous queries."""

from __future__ import annotations

from dataclasses import replace

from lark.lexer import Token
from msgspec import structs

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import CONTINUOUS_CHARS_MAX, CONTINUOUS_EVERY_MS_MIN, INT64_MIN
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.sql.ast.expressions import Binary, Constant, ConstantKind, Expression, TimeOperand, reads_time
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.ast.statements import (
    CreateContinuousQuery,
    DropContinuousQuery,
    Duration,
    GroupByTime,
    ShowContinuousQueries,
)
from iotdb_cluster.sql.names import RESERVED_NAMES, unquote
from iotdb_cluster.sql.rules.common import Clause, fields_of, raise_syntax_error
from iotdb_cluster.sql.rules.select import timestamp_of
from iotdb_cluster.sql.source import SOURCE
from iotdb_cluster.sql.times import semantic_error

ANY_WINDOW = (INT64_MIN, INT64_MIN + 1)  # a placeholder for the time range while the query is not being run


class ContinuousRules:
    """The grammar rules of CREATE, DROP and SHOW CONTINUOUS QUERY."""

    def every(self, interval: Duration) -> Clause:
        return {"every": interval.total}

    def resample_for(self, keyword: Token, length: Duration) -> Clause:
        if not SOURCE.get().grammar.legacy_keywords:
            raise_syntax_error(keyword)
        return {"start_offset": length.total}

    def boundary(self, time: Expression) -> Clause:
        return {"boundary": timestamp_of(time)}

    def resample_range(self, start: Duration, end: Duration | None = None) -> Clause:
        return {"start_offset": start.total, "end_offset": end.total if end else 0}

    def policy(self, *words: Token) -> Clause:
        return {"skips": words[-1].type == "_DISCARD"}

    def begin(self) -> None:
        """Switch to the newest grammar for a continuous query's body, which is stored without the client's dialect.

        The INTO clause keeps the syntax of that dialect.
        """
        source = SOURCE.get()
        source.grammar = replace(CURRENT_DIALECT.grammar, into_paths=source.grammar.into_paths)
        source.window = ANY_WINDOW

    def create_continuous(self, word: Token, *parts: Clause | Query | None) -> CreateContinuousQuery:
        source, name, fields = SOURCE.get(), _name(word), fields_of(parts)
        query = next(part for part in parts if isinstance(part, Query))
        if len(source.text) > CONTINUOUS_CHARS_MAX:
            raise _continuous_query_error(
                f"the statement has {len(source.text)} characters, more than {CONTINUOUS_CHARS_MAX}"
            )
        if "every" not in fields:
            if not isinstance(query.grouping, GroupByTime):
                raise semantic_error(
                    "CQ: At least one of the parameters `every_interval` and `group_by_interval` needs to be specified."
                )
            fields["every"] = query.grouping.interval.total
        fields = {"boundary": 0, "start_offset": fields["every"], "end_offset": 0, "skips": False} | fields
        select = source.text[source.clauses["_SELECT"] : source.clauses["_END"]].rstrip()
        statement = CreateContinuousQuery(name, source.text.strip(), select, **fields)
        _check_schedule(statement, source.context.precision)
        _check_query(query)
        return statement

    def drop_continuous(self, name: Token) -> DropContinuousQuery:
        return DropContinuousQuery(_name(name))

    def show_continuous(self) -> ShowContinuousQueries:
        return ShowContinuousQueries()


def _name(word: Token) -> str:
    if word.lower() in RESERVED_NAMES:
        raise_syntax_error(word)
    return unquote(word)


def _continuous_query_error(text: str) -> CallerError:
    return CallerError(Status.CONTINUOUS_QUERY_ERROR, f"CQ: {text}")


def _check_schedule(statement: CreateContinuousQuery, precision: str) -> None:
    minimum = from_ms(CONTINUOUS_EVERY_MS_MIN, precision)
    if statement.every < minimum:
        raise _continuous_query_error(f"Every interval [{statement.every}] should not be lower than {minimum}.")
    if statement.start_offset <= 0:
        raise _continuous_query_error("The start time offset should be greater than 0.")
    if statement.start_offset <= statement.end_offset:
        raise _continuous_query_error("The start time offset should be greater than end time offset.")
    if statement.start_offset < statement.every:
        raise _continuous_query_error("The start time offset should be greater than or equal to every interval.")


def _check_query(query: Query) -> None:
    grouping = query.grouping
    if not query.into:
        raise _continuous_query_error("The query body misses an INTO clause.")
    if query.last:
        raise _continuous_query_error("last clauses are not supported.")
    if isinstance(grouping, GroupByTime) and (grouping.start, grouping.end) != ANY_WINDOW:
        raise _continuous_query_error("Specifying time range in GROUP BY TIME clause is prohibited.")
    if query.where is not None and reads_time(query.where):
        raise _continuous_query_error("Specifying time filters in the query body is prohibited.")


def within_window(query: Query, window: tuple[int, int]) -> Query:
    """Return a stored query restricted to [start, end). GROUP BY time has that range already."""
    where = query.where
    if not isinstance(query.grouping, GroupByTime):
        start, end = (Constant(ConstantKind.TIME, str(time)) for time in window)
        within = Binary("&", Binary(">=", TimeOperand(), start), Binary("<", TimeOperand(), end))
        where = within if where is None else Binary("&", within, where)
    return structs.replace(query, where=where, stored=True)
