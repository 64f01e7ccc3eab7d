"""Checks the conditions of an alert, and derives the queries that evaluate them. Importing this loads sqlglot."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, combinations, islice
from typing import NamedTuple

from msgspec import structs

from iotdb_cluster.alerts.condition_text import (
    SILENT_FORM,
    Clause,
    Word,
    Words,
    comparisons,
    conjunction,
    conjuncts,
    names_in_calls,
    parsed,
    silence_of,
    text_of,
    words_of,
)
from iotdb_cluster.alerts.extremes import extremes_test
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.postgres.quoting import quote_name
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.sql.source import with_hint
from iotdb_cluster.sql.times import ParseContext
from iotdb_cluster.table_sql.execute.options import TableQueryOptions
from iotdb_cluster.table_sql.planner import Translation, translate
from iotdb_cluster.table_sql.views.quoted_names import check_quoted_names
from iotdb_cluster.tables.alert_statements import AlertDefinition
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA, Category, Table, TableColumn
from iotdb_cluster.tables.columns import unused_name
from iotdb_cluster.tables.errors import TableStatus, semantic_error, table_error, unknown_column

CONVERSIONS_TRIED_MAX = 256  # sets of tags and attributes that are read as numbers
WORST_VALUES_MAX = 32  # expressions from which the worst value is chosen
NUMBERS = (ClientType.INT32, ClientType.INT64, ClientType.FLOAT, ClientType.DOUBLE)
FLOATS = (ClientType.FLOAT, ClientType.DOUBLE)

# The two words before the time, in the forms whose result changes only at a local full hour.
_SCHEDULE_FORMS = {
    (field, word) for field in ("HOUR", "DOW", "ISODOW", "DAY", "DOY", "MONTH") for word in ("(", "FROM")
}
_NAN_TESTS = ("ISNAN", "ISFINITE")
# With these, or with several fields, 0.9.0 had other rules for NaN or for the worst value.
_KEYWORDS_WITH_NEW_RULES = frozenset(["AND", "OR", "NOT", "<>", "!=", *_NAN_TESTS])
_LEAST_MARGIN = "-1e308"
_ONE_READING = (
    "the condition of an alert tests one reading at a time: compute aggregates and differences in a materialized "
    "view, and create the alert on that"
)
_COMPARISON = "write a comparison such as temp > 5, without quotes around it"
_CONDITION_FORM = "Join comparisons with AND or OR, and put FOR before the duration: WHEN temp > 5 AND door FOR 5m"


class ConditionParts(NamedTuple):
    """The `names` of the columns in WHEN or UNTIL, and whether it has an OR."""

    names: frozenset[str]
    has_or: bool


class Screen(NamedTuple):
    """A `query` for the number of each device and its `extremes_test`, which may be exact.

    Its `rows` have the numbers, the used labels, and the least and the greatest value of each field of numbers.
    """

    rows: Table
    query: str
    is_exact: bool


@dataclass(frozen=True, slots=True)
class AlertPlan:
    """The analyzed conditions of an alert. Every tag of its `source` has a name that queries can use.

    A *reading* is a row with a value in one of the `fields`, or any row if there are none. In those that `skip_nan`,
    NaN is no value. `used` are the columns that the conditions name, and `limits` the tags and attributes that they
    read as numbers. Episodes that were stored under another `rules_version` must be computed again.

    `search` is a test of the rows that may give a reading which meets WHEN, and a `screen` may stand in for it.
    The queries read the table `rows`, which has the row numbers and the `used` columns. They return the number, and:

    * `evaluation`: WHEN, whether that is null, UNTIL, and pairs of a value that can become the worst and how far it is
      beyond its limit. It is empty for a plain SILENT, which every reading meets.
    * `judgement`: whether some reading could meet WHEN with these tags and attributes, WHEN and UNTIL, each followed
      by whether it is null, and whether each of the `limits` is null.
    * `schedule`: whether the row's time counts, if a silence counts only at some times of the day or the week. The
      other queries lack those tests.
    """

    source: Table
    is_silence: bool
    fields: tuple[TableColumn, ...]
    skip_nan: frozenset[TableColumn]
    used: tuple[TableColumn, ...]
    limits: tuple[str, ...]
    when: ConditionParts
    until: ConditionParts
    worst_type: ClientType
    rules_version: str
    rows: Table
    search: str
    screen: Screen | None
    evaluation: str
    judgement: str
    schedule: str
    warnings: tuple[WarningText, ...]

    @property
    def dated_attributes(self) -> list[int]:
        """The ids of the attributes that it reads from a history; see `dated_attribute_ids`."""
        return [column.id for column in self.used if column.category is Category.ATTRIBUTE and not self.is_silence]


def _with_tag_names(source: Table) -> Table:
    """Return a source in which the tags have names, although the conditions do not use them."""
    columns = (
        structs.replace(column, name=unused_name(f"tag {column.id}", source.by_name))
        if column.category is Category.TAG and not column.name.isprintable()
        else column
        for column in source.columns
    )
    return structs.replace(source, columns=tuple(columns))


def _up_to_condition_end(message: str) -> str:
    """Cut the excerpt in a syntax error at the parenthesis with which the generated query encloses the condition."""
    depths = list(accumulate((character == "(") - (character == ")") for character in message))
    excerpt = message[: depths.index(-1)].rstrip() if -1 in depths else message
    return f"{excerpt} the end of the condition" if excerpt.endswith(":") else excerpt


class _Binder:
    """Binds expressions over the source of an alert. The labels in `numeric` are read as numbers."""

    def __init__(self, source: Table, name: str, times: ParseContext) -> None:
        self.source = source
        self.relation = quote_name(name)
        self.numeric: Collection[str] = ()
        self._options = TableQueryOptions(times, pushdown=False, checks_resets=False)

    def sql(self, words: Words) -> str:
        return text_of(words, self.numeric)

    def bind(self, items: str, where: str = "true") -> Translation:
        """Translate a query on single rows. Raises CallerError for any other."""
        query = f"SELECT {items} FROM {self.relation} WHERE {where}"
        workspace = self._options.workspace(self._options.dialect.split(query))
        try:
            translation = translate(workspace, lambda *_: self.source)
        except CallerError as error:
            raise self._with_advice(error) from None
        check_quoted_names(query, self._options.times, lambda *_: self.source)
        if workspace.uses_now:
            raise semantic_error("the condition of an alert cannot have now(): use FOR, or SILENT for missing readings")
        if len(translation.scans) > 1 or translation.operations:
            raise semantic_error(_ONE_READING)
        return translation

    def _with_advice(self, error: CallerError) -> CallerError:
        """Reword an error of a generated query for the author of the condition."""
        if "not allowed in WHERE" in error.message:
            return semantic_error(_ONE_READING)
        if error.message.lower() == unknown_column("silent").message:
            return semantic_error(SILENT_FORM)
        if error.detailed_code == TableStatus.COLUMN_NOT_EXIST and error.message.endswith("does not exist"):
            advice = f"see DESC {self.source.sql_name}, or put a string in single quotes"
            return table_error(TableStatus.COLUMN_NOT_EXIST, f"{error.message}: {advice}")
        if error.code is Status.SQL_PARSE_ERROR:
            error = CallerError(error.code, _up_to_condition_end(error.message), detailed_code=error.detailed_code)
        return with_hint(error, lambda: _CONDITION_FORM)

    def type_of(self, expression: str) -> ClientType | None:
        """Return the type of an expression, or None if it is invalid."""
        try:
            return self.bind(expression).columns[0][1]
        except CallerError:
            return None

    def bind_conditions(self, conditions: Sequence[Words]) -> Translation:
        """Bind conditions, with the fewest tags and attributes read as numbers. Raises CallerError."""
        names = {word.name for words in conditions for word in words}
        labels = [label.name for label in (*self.source.attributes, *self.source.tags) if label.name in names]
        choices = (choice for count in range(len(labels) + 1) for choice in combinations(labels, count))
        errors = []
        for choice in islice(choices, CONVERSIONS_TRIED_MAX):
            self.numeric = choice
            try:
                return self.bind("1", " AND ".join(map(self.sql, conditions)))
            except CallerError as error:
                errors.append(error)
        self.numeric = ()
        for words in conditions:
            if (kind := self.type_of(self.sql(words))) not in (ClientType.BOOLEAN, None):
                raise semantic_error(f"a condition must be a BOOLEAN, not {kind.name}: {_COMPARISON}")
        raise next((error for error in errors if ClientType.STRING.name not in error.message), errors[0])

    def fields_in(self, words: Words) -> list[TableColumn]:
        columns = dict.fromkeys(self.source.by_name.get(word.name) for word in words)
        return [column for column in columns if column is not None and column.category is Category.FIELD]


class _WorstValue(NamedTuple):
    """A `value` that can become the worst while all `guards` hold. It has a `margin` if it is compared by size."""

    value: str
    margin: str | None
    guards: tuple[str, ...]


def _worst_values(binder: _Binder, clause: Clause, guards: tuple[str, ...] = ()) -> list[_WorstValue]:
    """Return the values of each part of an OR while that holds, and those of an AND's first comparison."""
    if clause.is_or:
        guarded = (_worst_values(binder, part, (*guards, part.text(binder.numeric))) for part in clause.parts)
        return [value for values in guarded for value in values]
    if clause.parts:
        choices = [values for part in clause.parts if (values := _worst_values(binder, part, guards))]
        return max(choices, key=lambda values: any(value.margin for value in values), default=[])
    compared = [_WorstValue(*pair, guards) for pair in _margins(binder, clause)]
    return compared or [_WorstValue(field.name, None, guards) for field in binder.fields_in(clause.words)[:1]]


def _margins(binder: _Binder, test: Clause) -> Iterator[tuple[str, str]]:
    """Yield the side with a field of each comparison of numbers, and how far the comparison is from being false."""
    for greater, less in comparisons(test):
        sides = [side for side in (greater, less) if binder.fields_in(side)]
        if sides and all(binder.type_of(binder.sql(side)) in NUMBERS for side in (greater, less)):
            margin = f"CAST({binder.sql(greater)} AS DOUBLE) - CAST({binder.sql(less)} AS DOUBLE)"
            yield binder.sql(min(sides, key=lambda side: _start(test.words, side))), margin


def _start(words: Words, part: Words) -> int:
    return next(position for position, word in enumerate(words) if word is part[0])


def _worst(binder: _Binder, when: Words, first_field: TableColumn) -> tuple[ClientType, list[str]]:
    """Return the type of the worst value, and each expression for it followed by that of its margin."""
    values = _worst_values(binder, parsed(when))
    has_margins = any(value.margin for value in values)
    kind = ClientType.DOUBLE if has_margins or first_field.type in NUMBERS else ClientType.STRING
    expressions = []
    for value, margin, guards in values[:WORST_VALUES_MAX]:
        text = f"CAST({value} AS DOUBLE)" if margin else f"TRY_CAST({quote_name(value)} AS {kind.name})"
        fits = margin or kind is ClientType.STRING or binder.source.by_name[value].type in NUMBERS
        if not (fits and binder.type_of(text)):
            text = f"CAST(NULL AS {kind.name})"
        expressions.append(f"CASE WHEN {' AND '.join(guards)} THEN {text} END" if guards else text)
        expressions.append(margin or (_LEAST_MARGIN if has_margins else "0e0"))
    return kind, expressions


def _silent_field(binder: _Binder, argument: Words, definition: AlertDefinition, precision: str) -> list[TableColumn]:
    if definition.delay < PER_SECOND[precision]:
        raise semantic_error(
            "SILENT needs the longest normal pause, of at least a second: add a clause such as FOR 10m"
        )
    if argument:
        binder.bind(text_of(argument))
    if len(fields := binder.fields_in(argument)) < len(argument):
        raise semantic_error("the argument of SILENT must be a field: for any row, write SILENT()")
    return fields


def _split_schedule(source: Table, when: Words) -> tuple[list[Word], list[Word]]:
    """Divide the condition after SILENT into the tests of the device and those of the time. Raises CallerError."""
    time, parts = source.time.name, conjuncts(when)
    timed = [part for part in parts if any(word.name == time for word in part)]
    for part in timed:
        keywords = [word.keyword for word in part]
        for position, word in enumerate(part):
            before, after = tuple(keywords[max(position - 2, 0) : position]), keywords[position + 1 : position + 2]
            is_column = word.name in source.by_name and after != ["FROM"]
            if is_column and not (word.name == time and before in _SCHEDULE_FORMS and after == [")"]):
                raise semantic_error(
                    "SILENT can compare only the HOUR, DOW, DAY, DOY or MONTH of the time, with constants: write a "
                    f"test such as AND hour({time}) BETWEEN 9 AND 15, and join the tests of tags with another AND"
                )
    return conjunction([part for part in parts if part not in timed]), conjunction(timed)


def plan_alert(definition: AlertDefinition, source: Table, times: ParseContext) -> AlertPlan:
    """Analyze the conditions of an alert on a table or view. Raises CallerError if they are invalid."""
    source = _with_tag_names(source)
    binder = _Binder(source, definition.source.table, times)
    when, until = words_of(definition.when), words_of(definition.until)
    silence = silence_of(when)
    if silence is not None and until:
        raise semantic_error("a silence ends with the next reading: remove UNTIL")
    when = when if silence is None else list(silence[1])
    conditions = [words for words in (when, until) if words]
    translation = binder.bind_conditions(conditions or [words_of("true")])
    read = set(translation.scans[0].columns.values())
    used = tuple(column for column in source.columns if column in read)
    fields = [field for field in dict.fromkeys([*binder.fields_in(when), *source.fields]) if field in read]
    if silence is None:
        if not binder.fields_in(when):
            raise semantic_error("the condition after WHEN must test a field, or begin with SILENT")
        worst_type, worst = _worst(binder, when, fields[0])
    else:
        if fields:
            raise semantic_error(
                f"SILENT can be combined only with tags and attributes, and '{fields[0].name}' is a field"
            )
        fields = _silent_field(binder, silence[0], definition, times.precision)
        worst_type, worst = ClientType.DOUBLE, ["CAST(NULL AS DOUBLE)", "0e0"]

    number = TableColumn(unused_name("row number", source.by_name), ClientType.INT64, Category.FIELD, -1)
    when, timed = (when, []) if silence is None else _split_schedule(source, when)
    tested = names_in_calls([*when, *until], _NAN_TESTS)
    skip_nan = frozenset(field for field in fields if field.type in FLOATS and field.name not in tested)
    when_sql, until_sql = (binder.sql(words) if words else "true" for words in (when, until))

    def select(*items: str) -> str:
        return f"SELECT {', '.join([quote_name(number.name), *items])} FROM {binder.relation}"

    variable = {column.name for column in (source.time, *fields)}
    may_meet = f"{parsed(when).text_without(variable, binder.numeric)} IS NOT FALSE" if when else "true"
    missing_limits = (f"{binder.sql(words_of(quote_name(name)))} IS NULL" for name in binder.numeric)
    has_new_rules = len(fields) > 1 or any(word.keyword in _KEYWORDS_WITH_NEW_RULES for word in (*when, *until))
    return AlertPlan(
        source=source,
        is_silence=silence is not None,
        fields=tuple(fields),
        skip_nan=skip_nan,
        used=used,
        limits=tuple(binder.numeric),
        when=_parts_of(when),
        until=_parts_of(until),
        worst_type=worst_type,
        # In a schedule, 0.9.0 tested only the time of the last reading.
        rules_version=" schedule" if timed else " values" if has_new_rules and silence is None else "",
        rows=Table(INFORMATION_SCHEMA, definition.source.table, (number, *used)),
        search=_search(binder, when, fields, skip_nan) if silence is None else "",
        screen=_screen(binder, when, definition.source.table, number, used, fields) if silence is None else None,
        evaluation=select(when_sql, f"{when_sql} IS NULL", until_sql, *worst) if when else "",
        judgement=select(may_meet, when_sql, f"{when_sql} IS NULL", until_sql, f"{until_sql} IS NULL", *missing_limits),
        schedule=select(f"{binder.sql(timed)} IS TRUE") if timed else "",
        warnings=translation.warnings,
    )


def _parts_of(words: Words) -> ConditionParts:
    return ConditionParts(frozenset(word.name for word in words), any(word.keyword == "OR" for word in words))


def _search(binder: _Binder, when: Words, fields: Sequence[TableColumn], skip_nan: Collection[TableColumn]) -> str:
    """Return the test of the rows that may meet WHEN. A row that lacks a field takes its earlier value."""
    names = [quote_name(field.name) for field in fields]
    test = binder.sql(when)
    if len(names) > 1:
        lacks_one = " OR ".join(f"{name} IS NULL" for name in names)
        has_one = " OR ".join(f"{name} IS NOT NULL" for name in names)
        has_nan = "".join(f" OR isnan({quote_name(field.name)})" for field in fields if field in skip_nan)
        test = f"({test} OR (({lacks_one}) AND ({has_one})){has_nan})"
    return test


def _screen(
    binder: _Binder,
    when: Words,
    name: str,
    number: TableColumn,
    used: Sequence[TableColumn],
    fields: Sequence[TableColumn],
) -> Screen | None:
    """Return a test of each device's extremes, unless WHEN compares no field with a limit."""
    source = binder.source
    columns = [number, *(column for column in used if column.category in (Category.TAG, Category.ATTRIBUTE))]
    extremes = {}
    for field in (field for field in fields if field.type in NUMBERS):
        least, greatest = (unused_name(f"{end} {field.id}", source.by_name) for end in ("least", "greatest"))
        extremes[field.name] = least, greatest
        for own in (least, greatest):
            columns.append(TableColumn(own, field.type, Category.FIELD, -len(columns) - 1))
    test = extremes_test(parsed(when), extremes, {column.name for column in (source.time, *fields)}, binder.numeric)
    if not test.has_field or source.view is not None:
        return None
    query = f"SELECT {quote_name(number.name)}, {test.text} FROM {binder.relation}"
    return Screen(Table(INFORMATION_SCHEMA, name, tuple(columns)), query, test.is_exact)


def search_query(source: Table, name: str, tests: Sequence[str]) -> str:
    """Return the query for the tags of the devices with a row that passes a test, and which of several it passes."""
    items = [*(quote_name(tag.name) for tag in source.tags), *(tests if len(tests) > 1 else ())]
    rows = f"FROM {quote_name(name)} WHERE {' OR '.join(tests)}"
    return f"SELECT DISTINCT {', '.join(items)} {rows}" if items else f"SELECT 1 {rows} LIMIT 1"
