"""Plans each shape of a query once, and binds its literals, parameters and clock for each execution."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from dataclasses import replace
from typing import Any, NamedTuple

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import KIB, MIB, STATEMENT_CACHE_CHARS_MAX
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import Abandoned, is_inline
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.expressions.tree import assume_same_equalities
from iotdb_cluster.table_sql.expressions.variables import Replay, Trace, Variable
from iotdb_cluster.table_sql.parse.known_texts import KnownText
from iotdb_cluster.table_sql.parse.literals import QueryText
from iotdb_cluster.table_sql.plan.query import NO_FALLBACKS, Fallbacks
from iotdb_cluster.table_sql.planner import Translation, late_translation, translate
from iotdb_cluster.tables.catalog import Table

PLAN_CACHE_BYTES = 8 * MIB
SHAPE_CACHE_BYTES = MIB
# Plans with one key that make different assumptions; also the sets of pinned inputs of one shape.
VARIANTS_MAX = tunable(8, tests=(1,))
INLINE_STEPS_MAX = tunable(500, tests=(2,))  # of the plans that are bound on the event loop
INLINE_LEXED_CHARS_MAX = 1_000
# A query that is long because it lists many columns is likely to recur, unlike one that lists many values.
LONG_CHARS_MAX = 64 * KIB
LONG_LITERALS_MAX = 64
SCAN_BYTES = 4 * KIB  # this and the next are estimated sizes in the cache
STEP_BYTES = 600

type Lookup = Callable[[str | None, str], Table]


class _CachedPlan(NamedTuple):
    """A plan, and its estimated size in bytes."""

    replay: Replay[Translation]
    size: int


# A shape leads to the indexes of the inputs that its plans have pinned, and these with their values lead to the plans.
_pins: Cache[Hashable, tuple[tuple[int, ...], ...]] = Cache(
    "table_query_shapes", bytes_max=SHAPE_CACHE_BYTES, grows=True
)
_plans: Cache[Hashable, tuple[_CachedPlan, ...]] = Cache("table_query_plans", bytes_max=PLAN_CACHE_BYTES, grows=True)


def planned_query(
    text: str, options: TableQueryOptions, lookup: Lookup, fallbacks: Fallbacks = NO_FALLBACKS
) -> Translation:
    """Return the plan of a query. Raises CallerError, and on the event loop Abandoned unless it is cached."""
    split = options.dialect.split
    length = len(text) + sum(1 + len(parameter.value or "") for parameter in options.parameters)
    if length > STATEMENT_CACHE_CHARS_MAX:
        _leave_event_loop()
    if length > LONG_CHARS_MAX or length - len(text) > STATEMENT_CACHE_CHARS_MAX:
        return translate(options.workspace(split(text)), lookup, options.rules, fallbacks, options.extension)
    known = KnownText(text, split)
    recalled = known.recall()
    if recalled is None and length > INLINE_LEXED_CHARS_MAX:
        _leave_event_loop()
    statement = recalled or split(text)
    if length > STATEMENT_CACHE_CHARS_MAX and len(statement.literals) + len(options.parameters) > LONG_LITERALS_MAX:
        statement = split(text) if recalled else statement
        return translate(options.workspace(statement), lookup, options.rules, fallbacks, options.extension)
    request = _Request(statement, options, lookup, fallbacks)
    if (query := request.cached()) is None:
        _leave_event_loop()
        return request.plan(split(text) if recalled else statement, length)
    if recalled is None:
        known.remember(statement)
    return query


def _leave_event_loop() -> None:
    if is_inline():
        raise Abandoned


class _Request:
    """One execution's query, divided into its shape and the inputs of a plan."""

    def __init__(self, statement: QueryText, options: TableQueryOptions, lookup: Lookup, fallbacks: Fallbacks) -> None:
        self._options = options
        self._lookup = lookup
        self._fallbacks = fallbacks
        statement = options.with_parameter_sizes(statement)
        kinds, texts, dates = zip(*statement.literals, strict=True) if statement.literals else ((), (), ())
        self._inputs: tuple[Any, ...] = (*options.clock, statement, *texts, *[value for _, value in options.parameters])
        self._shape = (
            *(statement.shape, statement.explain, statement.analyze, statement.pushdown, kinds, dates),
            *(options.dialect, options.database, options.calendar, options.pushdown, options.rules, fallbacks),
            *(options.is_describing, statement.parameter_bytes, options.extension),
            *(options.checks_resets, options.time_range is None),
            *[(oid, value is None) for oid, value in options.parameters],
        )

    def cached(self) -> Translation | None:
        """Return a cached plan that suits the inputs and the tables, if there is one."""
        for pins in _pins.get(self._shape) or ((),):
            for replay, _ in _plans.get(self._key(pins)) or ():
                if len(replay.steps) > INLINE_STEPS_MAX:
                    _leave_event_loop()
                if (query := replay.run(self._inputs)) is not None and self._has_same_tables(query):
                    return query
        return None

    def plan(self, statement: QueryText, length: int) -> Translation:
        """Plan the query with variables for its inputs, and cache the result. Raises CallerError."""
        options = self._options
        trace = Trace(self._inputs)
        now, transaction_start_ms, executed, *others = trace.inputs
        inputs = iter(others)
        with trace.recording():
            literals = tuple(literal._replace(source=next(inputs)) for literal in statement.literals)
            workspace = options.workspace(replace(statement, literals=literals))
            workspace.now = now
            workspace.transaction_start_ms = transaction_start_ms
            workspace.parameters = [
                (oid, None if value is None else variable)
                for (oid, value), variable in zip(options.parameters, inputs, strict=True)
            ]
            result = late_translation(
                workspace, executed, self._lookup, options.rules, self._fallbacks, options.extension
            )
            assume_same_equalities(trace.compared.values())
        query: Translation = trace.values[result.slot] if isinstance(result, Variable) else result
        if query.is_reusable:
            replay = trace.replay_of(result)
            chars = len(query.sql) + sum(map(len, query.probes.values()))
            chars += 2 * len(query.sql) if query.staged else 0
            chars += sum(len(scan.fragment.sql) for scan in query.scans if scan.fragment)
            parsed_chars = length + sum(len(view.shape) for view in query.statement.views)
            size = 100 * parsed_chars + 4 * chars + SCAN_BYTES * len(query.scans) + STEP_BYTES * len(replay.steps)
            pins = tuple(index for index in range(len(self._inputs)) if trace.pins >> index & 1)
            self._store(pins, _CachedPlan(replay, size), length)
        return query

    def _store(self, pins: tuple[int, ...], plan: _CachedPlan, length: int) -> None:
        choices = tuple(dict.fromkeys((pins, *(_pins.peek(self._shape) or ()))))[:VARIANTS_MAX]
        _pins.put(self._shape, choices, KIB + 8 * length)
        key = self._key(pins)
        plans = (plan, *(_plans.peek(key) or ()))[:VARIANTS_MAX]
        _plans.put(key, plans, sum(each.size for each in plans))

    def _key(self, pins: tuple[int, ...]) -> Hashable:
        return self._shape, pins, *map(self._inputs.__getitem__, pins)

    def _has_same_tables(self, query: Translation) -> bool:
        """Return whether this user may read the plan's tables, and they have kept their definitions."""
        try:
            return all(self._lookup(*name) == table for name, table in query.tables.items())
        except CallerError:  # planning reports it, with its position in the query
            return False
