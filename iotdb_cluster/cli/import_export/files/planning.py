"""Builds the import plan for a file by examining all of its rows."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property

from iotdb_cluster.cli.import_export.files.clock import Clock, TimeColumns
from iotdb_cluster.cli.import_export.files.evidence import ColumnEvidence
from iotdb_cluster.cli.import_export.files.formats.base import InputFile
from iotdb_cluster.cli.import_export.files.formats.delimited import BackslashQuotes
from iotdb_cluster.cli.import_export.files.formats.registry import table_of
from iotdb_cluster.cli.import_export.files.inputs import stem_of
from iotdb_cluster.cli.import_export.files.layout import Layout
from iotdb_cluster.cli.import_export.files.name_tags import name_tags
from iotdb_cluster.cli.import_export.files.names import named
from iotdb_cluster.cli.import_export.files.options import NoRecords, Options, Unclear
from iotdb_cluster.cli.import_export.files.paths import distinct, exact_node, is_series_path, path_of, simple_node
from iotdb_cluster.cli.import_export.files.plan import FLOATING_TYPES, KeyFacts, Plan, Target, TargetTable, agreed
from iotdb_cluster.cli.import_export.files.repeats import possible_repeats
from iotdb_cluster.cli.import_export.files.roles import is_as_exported, looks_of, place_of, time_places
from iotdb_cluster.cli.import_export.files.sources import READ_ERRORS, Source
from iotdb_cluster.cli.import_export.files.survey import Survey
from iotdb_cluster.cli.import_export.files.table_plan import (
    ColumnNames,
    Columns,
    column_names,
    table_tag_columns,
    table_time_places,
)
from iotdb_cluster.cli.import_export.files.tables import Progress, Table
from iotdb_cluster.cli.import_export.files.tag_types import TagTypes
from iotdb_cluster.cli.import_export.files.tags import TagColumns, is_value_name, suspected_tags, tag_columns
from iotdb_cluster.cli.import_export.files.time_rules import check_times, needs_zone, time_rule
from iotdb_cluster.cli.import_export.files.values import Reading
from iotdb_cluster.cli.import_export.files.zones import default_zone, zone_place
from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.schema import ROOT, join_path, split_device
from iotdb_cluster.schema.inference import WHOLE_COLUMN_RULES, ValueClass, series_type

_PASSES_MAX = 4  # a file is read again if its numbers or times have another format than its first part suggests


def plan_of(
    source: Source,
    options: Options,
    progress: Progress = lambda _: None,
    existing: Columns | None = None,
    shared: ColumnNames | None = None,
) -> Plan:
    """Read a file, usually once, and return its import plan. Raise `DataFileError` if it is ambiguous or unreadable.

    `existing` holds the columns of `options.table`, or None for the tree. `shared` holds the column names that were
    assigned to the command's other files.
    """

    def plan(file: InputFile) -> Plan:
        return _Planner.of(table_of(file), options, existing, shared or ColumnNames()).plan(source, progress)

    try:
        try:
            return plan(InputFile(source, options))
        except BackslashQuotes:
            return plan(InputFile(source, options, backslashes=True))
    except (*READ_ERRORS, UnicodeDecodeError) as error:
        raise Unclear(f"the file cannot be read: {error}") from None


@dataclass(frozen=True)
class _Planner:
    """Builds the import plan of one file, given the role of each column: time, tag or value."""

    table: Table
    options: Options
    time: TimeColumns
    tags: TagColumns
    values: tuple[int, ...]
    renamed: dict[int, str]  # "" excludes the column
    types: dict[int, ClientType]  # from --type
    columns: dict[int, str] | None  # the names in the target table; None for the tree
    stored_types: dict[int, ClientType]  # the types of the columns that exist in the target table

    @classmethod
    def of(cls, table: Table, options: Options, existing: Columns | None, shared: ColumnNames) -> _Planner:
        layout, names = table.layout, table.layout.names
        if not layout.sample:
            raise NoRecords("No records!")
        renamed = {place_of(header, names, "--rename"): name for header, name in options.rename.items()}
        types = {place_of(header, names, "--type"): kind for header, kind in options.types.items() if header != "*"}
        if existing is None:
            places = time_places(layout, looks_of(layout), options)
        else:
            places = table_time_places(layout, renamed, existing, options)
        check_times(layout, places, options)
        free = [place for place in range(layout.width) if place not in places and renamed.get(place) != ""]
        columns, stored = None, {}
        if existing is None:
            tags = tag_columns(table, free, options)
        else:
            columns = column_names(layout, renamed, places, existing, shared)
            tags = table_tag_columns(table, {place: columns[place] for place in free}, existing, options)
            if tags.quantity is None:
                stored = {place: existing[name].type for place, name in columns.items() if name in existing}
            options = replace(options, wide=True)
        values = [place for place in free if place not in tags.places]
        zone = None
        if not is_as_exported(names) and needs_zone(layout, places):
            zone = zone_place(layout, sorted(set(values) - {*renamed, *types, *stored}))
        time = TimeColumns(places, tuple(names[place] for place in places), zone, "" if zone is None else names[zone])
        values = [place for place in values if place != zone]
        return cls(table, options, time, tags, tuple(values), renamed, types, columns, stored)

    @property
    def layout(self) -> Layout:
        return self.table.layout

    @cached_property
    def as_exported(self) -> bool:
        return is_as_exported(self.layout.names)

    @property
    def formulas(self) -> bool:
        return self.table.is_csv and self.options.formula_escape

    def plan(self, source: Source, progress: Progress) -> Plan:
        survey, clock = self._final_survey(progress)
        self._check_suspects(survey)
        if self._decimal is None:
            _check_decimals(survey)
        prefix = device_prefix(source, self.options)
        targets = self._targets(survey, "" if self.tags.places else prefix)
        keys = self._keys(survey, targets)
        if not any(
            any(kind is not None for kind in facts.kinds or [t.kind for t in targets]) for facts in keys.values()
        ):
            raise Unclear("no column other than the time contains a value")
        zone_name = f"the zone in column {self.time.zone_header}" if self.time.zone is not None else self._zone_name
        plan = Plan(
            source,
            self.table,
            clock,
            survey.positions,
            zone_name if clock.is_local or survey.moments.without_zone else "",
            self.tags,
            keys,
            prefix,
            tuple(targets),
            tuple(place for place, name in self.renamed.items() if not name and place not in self.time.places),
            {place: repeat.reason for place, repeat in survey.repeats.items()},
            survey.rows,
            survey.spans.are_unique,
            self.as_exported and self.table.is_standard,
            self.formulas,
            schema_types=tuple(series_type([kind], WHOLE_COLUMN_RULES) for kind in self.table.schema_classes),
        )
        if self.columns is None:
            return agreed([plan])[0]
        database, table = str(self.options.database).lower(), str(self.options.table).lower()
        tags = tuple(self.columns[place] for place in self.tags.devices)
        return replace(plan, into=TargetTable(database, table, tags, name_tags(source, self.options), {}))

    # --- surveys ------------------------------------------------------------------------------------------------------

    @property
    def _decimal(self) -> str | None:
        return self.table.decimal or self.options.decimal

    @property
    def _zone_name(self) -> str:
        return default_zone(self.layout, self.time.places, self.options)[1]

    def _final_survey(self, progress: Progress) -> tuple[Survey, Clock]:
        """Survey the file with the cell formats that its first part suggests, and again if the rest changes them."""
        reading = Reading(self._decimal or ".", "", self.options.nulls, self.as_exported, formulas=self.formulas)
        survey = self._survey(dict.fromkeys(self.values, reading), None).run(progress, sample=True)
        clock = None
        with suppress(Unclear):  # later rows may resolve it; if not, it is raised below
            clock = self._clock(survey)
        for _ in range(_PASSES_MAX):
            survey = self._survey(_readings(survey, self._decimal), clock).run(progress)
            clock = self._clock(survey)
            if clock == survey.clock and _readings(survey, self._decimal) == survey.readings:
                break
        return survey, clock or self._clock(survey)

    def _survey(self, readings: dict[int, Reading], clock: Clock | None) -> Survey:
        names, tags = self.layout.names, self.tags
        untouched = sorted(set(self.values) - {*self.renamed, *self.types, *self.stored_types})
        is_narrow = bool(tags.places) and not self.as_exported
        per_key = [
            place
            for place in self.values
            if is_narrow
            and self._declared(place) is None
            and (tags.quantity is not None or len(self.values) == 1 or is_value_name(names[place], state=True))
        ]
        repeats = {} if self.as_exported else possible_repeats(self.layout, looks_of(self.layout), untouched)
        suspects = [
            place for place in suspected_tags(self.table, self.values, tags, self.options) if place in untouched
        ]
        tag_types = {place: TagTypes() for place in per_key}
        first_cells: dict[int, dict[tuple[str, ...], str]] = {place: {} for place in suspects}
        return Survey(self.table, self.time, clock, tags, readings, self.formulas, tag_types, repeats, first_cells)

    def _clock(self, survey: Survey) -> Clock:
        zone, seen = default_zone(self.layout, self.time.places, self.options)[0], survey.moments
        rule = time_rule(self.layout, self.time, seen, zone, self.options)
        is_local = rule.compact or rule.number == "excel" or seen.without_zone >= max(1, seen.cells)
        return Clock(self.time, rule, is_local, self.options)

    def _check_suspects(self, survey: Survey) -> None:
        options = suspected_tags(self.table, self.values, self.tags, self.options)
        for place, (first, second) in sorted(survey.varying.items()):
            name = self.layout.names[place]
            devices = [self.layout.names[at] for at in self.tags.devices] if options[place] == "--device-column" else []
            advice = " ".join(f"{options[place]} '{column}'" for column in [*devices, name])
            raise Unclear(
                f"column {name} has tags such as '{first}' and '{second}', whose values would be mixed in one series: "
                f"use {advice} for one series per tag, or --wide to store {name} as a separate series"
            )

    # --- series -------------------------------------------------------------------------------------------------------

    def _declared(self, place: int) -> ClientType | None:
        return self.stored_types.get(place, self._requested(place))

    def _requested(self, place: int) -> ClientType | None:
        sources = self.types.get(place), named(self.layout.names[place]).declared, self.options.types.get("*")
        return next((kind for kind in sources if kind is not None), None)

    def _quotes_tell(self, survey: Survey) -> bool:
        """Return whether quotes mark strings. They do not in a file that quotes every field."""
        return (
            self.table.is_typed
            or bool(self.table.tags)
            or not survey.time_in_quotes
            or (self.as_exported and self.layout.head.startswith("Time"))
            or any(not evidence.in_quotes and evidence.cells for evidence in survey.columns.values())
        )

    def _inferred(self, survey: Survey, place: int, quotes_tell: bool) -> ClientType | None:
        evidence, name = survey.columns[place], self.layout.names[place]
        if self.as_exported and evidence.cells and evidence.forms:
            return _type_of({evidence.forms[0]})
        in_quotes = bool(evidence.in_quotes)
        if not self.as_exported:
            in_quotes = bool(evidence.needless_quotes) and evidence.in_quotes >= evidence.cells
        kind = _type_of({ValueClass.TEXT} if in_quotes and quotes_tell else evidence.classes())
        if kind is ClientType.TEXT and not in_quotes and evidence.is_mostly_numbers and place not in survey.tag_types:
            raise _stray_words(name, "", evidence.odd, evidence.cells, list(evidence.odd_words))
        return kind

    def _targets(self, survey: Survey, device: str) -> list[Target]:
        targets = []
        quotes_tell = self._quotes_tell(survey)
        for place in self.values:
            header, kind = self.layout.names[place], self._declared(place)
            if place in survey.repeats:
                continue
            kind = self._inferred(survey, place, quotes_tell) if kind is None else kind
            if kind is None and not header:  # after a trailing separator
                continue
            text = self.renamed.get(place) or named(header).text or f"column_{place + 1}"
            parent, measurement, exact = device, simple_node(text), exact_node(text)
            if self.columns is not None:
                parent, measurement, exact = "", self.columns[place], self.columns[place]
            elif device and is_series_path(text):
                parent, measurement = split_device(path_of(text) or "")
                exact = measurement
            elif self.as_exported and text.isidentifier():
                measurement = exact
            reading = replace(survey.readings[place], quotes_tell=quotes_tell)
            targets.append(Target(place, header, parent, measurement, exact, kind, reading))
        if self.columns is not None:
            return targets
        return _with_shared_names(targets) if self.as_exported and not device else _with_distinct_names(targets)

    def _keys(self, survey: Survey, targets: Sequence[Target]) -> dict[tuple[str, ...], KeyFacts]:
        facts = {}
        quotes_mean_text = {
            place: self._quotes_tell(survey) and bool(survey.columns[place].needless_quotes)
            for place in survey.tag_types
        }
        rounded: dict[int, dict[int, str]] = {}
        checked = {t.place: index for index, t in enumerate(targets) if self._requested(t.place) not in FLOATING_TYPES}
        for (number, place), cell in survey.rounded.items():
            if place in checked:
                rounded.setdefault(number, {})[checked[place]] = cell
        for key, number in survey.keys.items():
            kinds = [target.kind for target in targets] if survey.tag_types else []
            for index, target in enumerate(targets):
                if (types := survey.tag_types.get(target.place)) is None:
                    continue
                if self.tags.type is not None and is_value_name(target.header) and key[-1] in ClientType.__members__:
                    kinds[index] = ClientType[key[-1]]
                    if kinds[index] in FLOATING_TYPES:
                        rounded.get(number, {}).pop(index, None)
                    continue
                kinds[index] = _type_of(types.classes(number, quotes_mean_text=quotes_mean_text[target.place]))
                stray = None if quotes_mean_text[target.place] else types.stray_words(number)
                if stray is not None:
                    raise _stray_words(target.header, f" for {', '.join(key)}", stray[0], stray[1], [stray[2]])
            low, high = int(survey.spans.low[number]), int(survey.spans.high[number])
            facts[key] = KeyFacts(low, high, tuple(kinds) or None, rounded.get(number, {}))
        return facts


def _type_of(classes: set[ValueClass]) -> ClientType | None:
    return series_type(classes, WHOLE_COLUMN_RULES) if classes else None


def _stray_words(column: str, where: str, count: int, cells: int, words: Sequence[str]) -> Unclear:
    examples = [f"'{word}'" for word in words[:3]]
    return Unclear(
        f"column {column}{where}: {count} of {cells} values are not numbers ({', '.join(examples)}): "
        f"use --null {examples[0]} to treat them as empty, or --type '{column}=TEXT' to store all as strings"
    )


def device_prefix(source: Source, options: Options) -> str:
    """Return the path below which a file is stored in the tree. Each file or sheet tag adds one level."""
    levels = [exact_node(tag) for tag in name_tags(source, options).values()]
    if options.device is None:
        if options.file_tags:
            return join_path([ROOT, *levels])
        sheet = levels or [simple_node(source.sheet)] * bool(source.sheet)
        return join_path([ROOT, simple_node(stem_of(source)), *sheet])
    path = path_of(options.device)
    if path is None and options.device != ROOT:
        raise Unclear(f"--device {options.device}: expected a path such as root.plant.boiler")
    return join_path([path or ROOT, *levels])


def _with_distinct_names(targets: Sequence[Target]) -> list[Target]:
    paths = [f"{target.device}.{target.measurement}" for target in targets]
    exact_paths = distinct(f"{target.device}.{target.exact}" for target in targets)
    return [
        replace(target, measurement=path[len(target.device) + 1 :], exact=exact[len(target.device) + 1 :])
        for target, path, exact in zip(targets, distinct(paths), exact_paths, strict=True)
    ]


def _with_shared_names(targets: Sequence[Target]) -> list[Target]:
    """Make measurement names unique, except that typed headers such as `s(INT32)` and `s(TEXT)` share one.

    In an export by device, such columns are the same measurement of different devices.
    """
    names = [named(target.header) for target in targets]
    repeated = len(set(names)) < len(names)
    keys = [name.text if name.declared is not None and not repeated else index for index, name in enumerate(names)]
    examples = dict(zip(keys, targets, strict=True))
    shared = dict(zip(examples, _with_distinct_names(list(examples.values())), strict=True))
    return [
        replace(target, measurement=shared[key].measurement, exact=shared[key].exact)
        for key, target in zip(keys, targets, strict=True)
    ]


def _readings(survey: Survey, decimal: str | None) -> dict[int, Reading]:
    """Choose each column's unit of measure and decimal separator. Other columns decide an ambiguous separator."""
    point = any(evidence.point for evidence in survey.columns.values())
    comma = any(evidence.comma for evidence in survey.columns.values())
    readings = {}
    for place, reading in survey.readings.items():
        evidence = survey.columns.get(place, ColumnEvidence())
        sign = reading.decimal
        if decimal is None and evidence.point != evidence.comma:
            sign = "." if evidence.point else ","
        elif decimal is None and point != comma:
            sign = "." if point else ","
        is_unit = evidence.odd * 2 > evidence.cells or evidence.unit in ("%", "°C", "°F")
        # In 900, 1.2k, 3k the letter is a factor. Dropping it would change the values.
        is_unit &= evidence.unit != "k" and not (evidence.numbers and evidence.unit in ("K", "M", "G", "B"))
        readings[place] = replace(reading, decimal=sign, unit=reading.unit or (evidence.unit if is_unit else ""))
    return readings


def _check_decimals(survey: Survey) -> None:
    """Raise `DataFileError` if the decimal separator is ambiguous, as in 1,234, or in 1.234 between semicolons."""
    if any(evidence.point or evidence.comma for evidence in survey.columns.values()):
        return
    layout = survey.table.layout
    for place, evidence in survey.columns.items():
        example = evidence.open_comma or (evidence.open_point if layout.dialect.separator == ";" else "")
        if example and evidence.numbers * 2 > evidence.cells:
            sign = "," if evidence.open_comma else "."
            raise Unclear(
                f"column {layout.names[place]}: {example} may be {example.replace(sign, '')} or "
                f"{example.replace(sign, '.')}, and no other value resolves the ambiguity: use --decimal , or "
                "--decimal ."
            )
