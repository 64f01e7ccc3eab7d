"""Continuous queries, and the statements about Java classes, which no server of this kind carries out.

A small text split of their own: name, clauses, and what stands between BEGIN and END, which the grammar of SELECT reads
again for each window.
"""

from __future__ import annotations

import re
from typing import ClassVar

from msgspec import structs

from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.limits import CONTINUOUS_CHARS_MAX, CONTINUOUS_EVERY_MS_MIN, INT64_MIN
from iotdb_cluster.precision import from_ms
from iotdb_cluster.releases import Release
from iotdb_cluster.sql import statements as st
from iotdb_cluster.sql.ast.expressions import Binary, Constant, ConstantKind, Expression, TimeOperand, children_of
from iotdb_cluster.sql.ast.queries import Query
from iotdb_cluster.sql.lexer import syntax_error
from iotdb_cluster.sql.times import ParseContext, duration_of, int64_of, semantic_error
from iotdb_cluster.sql.tree.names import unquoted
from iotdb_cluster.sql.tree.parser import parse_by_grammar
from iotdb_cluster.sql.tree.times import moment_of


class CreateContinuousQuery(st.Statement, frozen=True):
    """Every `every` the SELECT runs over [now - start_offset, now - end_offset), in units of the timestamps.

    `statement`: the text as it was written; `select`: what stands between BEGIN and END, in the words of 1.0.
    `boundary`: one of the moments at which it runs. `skips`: of windows that are late only the last one runs.
    """

    OPERATION: ClassVar = "CREATE_CONTINUOUS_QUERY"
    name: str
    statement: str
    select: str
    every: int
    boundary: int
    start_offset: int
    end_offset: int
    skips: bool


class DropContinuousQuery(st.Statement, frozen=True):
    OPERATION: ClassVar = "DROP_CONTINUOUS_QUERY"
    name: str


class ShowContinuousQueries(st.Statement, frozen=True):
    is_query: ClassVar = True
    OPERATION: ClassVar = "SHOW_CONTINUOUS_QUERIES"


# Each space is read once (++): no text takes more than linear time.
_NAME = r"(?P<name>`(?:[^`]|``)++`|(?!(?:root|time|timestamp|[0-9]++)(?:[\s;]|$))[A-Za-z0-9_:@#${}\u2e80-\u9fff]++)"
_LENGTH = r"(?:[0-9]++(?:mo|ms|us|ns|[ywdhms]))++"
_HEAD = re.compile(
    rf"""\s*+ create \s++ (?: continuous \s++ query | cq ) \s++ {_NAME} \s++
    (?: resample \s++
        (?: every \s++ (?P<every>{_LENGTH}) \s++ )?
        (?: for \s++ (?P<past>{_LENGTH}) \s++ )?
        (?: boundary \s++ (?P<boundary> -?+ [0-9]++ (?: [-/.][^\s]++ (?: \s++ [0-9]++:[^\s]++ )? )? | now\s*+\(\s*+\)
            (?P<beyond> (?: \s*+ [-+] \s*+ {_LENGTH} )*+ ) ) \s++ )?
        (?: range \s++ (?P<start>{_LENGTH}) (?: \s*+ , \s*+ (?P<end>{_LENGTH}) )? \s++ )?
    )?
    (?: timeout \s++ policy \s++ (?P<policy> blocked | discard ) \s++ )?
    begin \s++ (?= select\b )""",
    re.IGNORECASE | re.VERBOSE,
)
_DROP = re.compile(rf"\s*+drop\s++(?:continuous\s++query|cq)\s++{_NAME}\s*+;?\s*+", re.IGNORECASE)
_SHOW = re.compile(r"\s*+show\s++(?:continuous\s++queries|cqs)\s*+;?\s*+", re.IGNORECASE)
_ANY = re.compile(r"\s*+(?:create|drop|show)\s++(?:continuous|cqs?)\b", re.IGNORECASE)
_FORM = (
    "CREATE CQ name [RESAMPLE [EVERY length] [BOUNDARY time] [RANGE from[, to]]] [TIMEOUT POLICY BLOCKED | DISCARD] "
    "BEGIN SELECT ... INTO ... END"
)
_OF_JAVA = re.compile(
    r"\s*+(create|drop|start|stop)\s++(?:(?:stateless|stateful)\s++)?(function|trigger)\b", re.IGNORECASE
)
_JAVA_STATEMENTS: dict[str, st.Statement] = {
    "create function": st.CreateFunction(),
    "drop function": st.DropFunction(""),
    "create trigger": st.CreateTrigger(),
    "drop trigger": st.DropTrigger(),
    "start trigger": st.StartTrigger(),
    "stop trigger": st.StopTrigger(),
}
_ANY_WINDOW = (
    INT64_MIN,
    INT64_MIN + 1,
)  # while a statement is checked; no SELECT names it, as continuous queries may name none


def parse_other(text: str, context: ParseContext, release: Release) -> st.Statement | None:
    """The statement, if it is one of this page. Raises CallerError (401, 303, 323)."""
    java = _OF_JAVA.match(text)
    if java is not None:
        return _JAVA_STATEMENTS.get(f"{java[1]} {java[2]}".lower())
    if _ANY.match(text) is None:
        return None
    if _SHOW.fullmatch(text):
        return ShowContinuousQueries()
    dropped = _DROP.fullmatch(text)
    if dropped is not None:
        return DropContinuousQuery(unquoted(dropped["name"]))
    return _created(text, context, release)


def _refused(text: str) -> CallerError:
    return CallerError(Status.CONTINUOUS_QUERY_ERROR, f"CQ: {text}")


def _created(text: str, context: ParseContext, release: Release) -> CreateContinuousQuery:
    if len(text) > CONTINUOUS_CHARS_MAX:
        raise _refused(f"the statement has {len(text)} characters, more than {CONTINUOUS_CHARS_MAX}")
    head = _HEAD.match(text)
    body = "" if head is None else text[head.end() :].rstrip().removesuffix(";").rstrip()
    if head is None or body[-3:].upper() != "END" or not body[-4:-3].isspace():
        raise syntax_error(text, 0 if head is None else len(text), f"a continuous query has the form: {_FORM}")
    if head["past"] and release is not Release.V0_13:
        raise syntax_error(text, head.start("name"), f"a continuous query has the form: {_FORM}")
    select = body[:-3].rstrip()
    if select.endswith(";"):
        raise syntax_error(text, head.end() + len(select) - 1, "mismatched input ';' expecting END")
    if release is Release.V0_13:
        select = _in_new_words(select)
    query = parse_window(select, context, _ANY_WINDOW)
    boundary = _moment(head["boundary"], head["beyond"], context)
    grouping = query.grouping if isinstance(query.grouping, st.GroupByTime) else None

    def length(part: str, otherwise: int) -> int:
        return duration_of(head[part], context.precision).total if head[part] else otherwise

    if not head["every"] and grouping is None:
        raise semantic_error(
            "CQ: At least one of the parameters `every_interval` and `group_by_interval` needs to be specified."
        )
    every = length("every", 0 if grouping is None else grouping.interval.total)
    start_offset = length("past" if head["past"] else "start", every)
    _check_lengths(every, start_offset, length("end", 0), context.precision)
    _check_query(query)
    return CreateContinuousQuery(
        name=unquoted(head["name"]),
        statement=text.strip(),
        select=select,
        every=every,
        boundary=boundary,
        start_offset=start_offset,
        end_offset=length("end", 0),
        skips=(head["policy"] or "").upper() == "DISCARD",
    )


def _moment(text: str | None, beyond: str | None, context: ParseContext) -> int:
    if text is None:
        return 0
    if text.removeprefix("-").isdigit():
        return int64_of(text)
    if beyond is None:
        return moment_of(text, context)
    shifts = re.findall(r"([-+])\s*+(\w++)", beyond)
    return context.now + sum(int(sign + str(duration_of(one, context.precision).total)) for sign, one in shifts)


def _check_lengths(every: int, start_offset: int, end_offset: int, precision: str) -> None:
    least = from_ms(CONTINUOUS_EVERY_MS_MIN, precision)
    if every < least:
        raise _refused(f"Every interval [{every}] should not be lower than {least}.")
    if start_offset <= 0:
        raise _refused("The start time offset should be greater than 0.")
    if start_offset <= end_offset:
        raise _refused("The start time offset should be greater than end time offset.")
    if start_offset < every:
        raise _refused("The start time offset should be greater than or equal to every interval.")


def _check_query(query: Query) -> None:
    grouping = query.grouping
    if not query.into:
        raise _refused("The query body misses an INTO clause.")
    if query.last:
        raise _refused("last clauses are not supported.")
    if isinstance(grouping, st.GroupByTime) and (grouping.start, grouping.end) != _ANY_WINDOW:
        raise _refused("Specifying time range in GROUP BY TIME clause is prohibited.")
    if query.where is not None and _asks_for_time(query.where):
        raise _refused("Specifying time filters in the query body is prohibited.")


def _asks_for_time(node: Expression) -> bool:
    return isinstance(node, TimeOperand) or any(map(_asks_for_time, children_of(node)))


def _in_new_words(select: str) -> str:
    """A SELECT of a continuous query of 0.13: GROUP BY time(...), and INTO one name or a path with it."""
    select = re.sub(r"(\bgroup\s++by\s++)time\s*+\(", r"\1(", select, count=1, flags=re.IGNORECASE)
    target = re.search(r"\binto\s++([^\s(),]++)(?=\s++from\b)", select, re.IGNORECASE)
    if target is None:
        return select
    device, _, name = target[1].rpartition(".")
    if device:
        return f"{select[: target.start(1)]}{device}({name}){select[target.end(1) :]}"
    # A name alone: of the device that it is made of.
    return f"{select[: target.start(1)]}root.::({name}){select[target.end(1) :]} ALIGN BY DEVICE"


def parse_window(select: str, context: ParseContext, window: tuple[int, int]) -> Query:
    """The SELECT of a continuous query over [start, end). Raises CallerError."""
    query = parse_by_grammar(select, context, window)
    if not isinstance(query, Query):
        raise _refused("the body must be a SELECT with INTO")
    query = structs.replace(query, stored=True)
    if window == _ANY_WINDOW or isinstance(query.grouping, st.GroupByTime):
        return query
    within = _both(_compared(">=", window[0]), _compared("<", window[1]))
    return structs.replace(query, where=within if query.where is None else _both(within, query.where))


def _both(left: Expression, right: Expression) -> Expression:
    return Binary("&", left, right)


def _compared(op: str, moment: int) -> Expression:
    return Binary(op, TimeOperand(), Constant(ConstantKind.TIME, str(moment)))
