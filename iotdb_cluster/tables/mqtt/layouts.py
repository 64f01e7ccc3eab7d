"""Matches the keys of a record with the columns of a rule's table. Records with equal keys share the result."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from math import hypot
from operator import call, itemgetter
from typing import Any

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import EXACT_DOUBLE_MAX, TABLE_NAME_CHARS_MAX
from iotdb_cluster.common.mqtt_counts import ValueCounts
from iotdb_cluster.common.mqtt_payloads import BARE_KEY, invalid_payload, rule_mismatch
from iotdb_cluster.common.mqtt_rules import FIELD_LEVEL, TABLE_COLUMNS_BY_RULES_MAX, MqttRule
from iotdb_cluster.common.packed_cells import RowPacker
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.column_origins import (
    FROM_TEXT,
    MISFITS_ONLY,
    TEXT_ONLY,
    comment_with_first_key,
    had_first_key_in_other_case,
    has_key,
    has_key_in_other_case,
    has_note,
    is_added_by_rule,
    key_note,
)
from iotdb_cluster.tables.layout import device_of_plain_tags, device_of_tags
from iotdb_cluster.tables.line_protocol.field_types import is_inferred
from iotdb_cluster.tables.line_protocol.targets import NEW_TABLE, add_suffix, first_name, numbered_names
from iotdb_cluster.tables.mqtt.device_names import names_a_device
from iotdb_cluster.tables.mqtt.values import (
    NEW_TYPES,
    TEXT_TYPES,
    Converter,
    ValueKind,
    converter,
    is_placeholder,
    is_quoted_number,
    to_exact_double,
    to_reversible_double,
    to_text,
)
from iotdb_cluster.tables.rows import compared_shape, stored_shape

type ValueKinds = tuple[ValueKind | None, ...]  # None for a null
type _KeptValue = tuple[str, int, ValueKind]  # the name of its field, its position and its kind
# The other kinds of values that may fit a field that a rule has added.
_CONVERTED_KINDS = {
    ClientType.BOOLEAN: (ValueKind.NUMBER, ValueKind.TEXT, ValueKind.QUOTED_NUMBER),
    ClientType.DOUBLE: (ValueKind.TEXT,),
    ClientType.STRING: (ValueKind.BOOLEAN,),
}
_MAY_BE_ROUNDED = (ValueKind.TEXT, ValueKind.LONG_INTEGER, ValueKind.HUGE_INTEGER)
_ABSENT = -1
_LIST_POSITION = re.compile(r"\.[0-9]+(?=\.|\Z)")
_TEXT_OR_LEVEL = frozenset((ValueKind.TEXT, ValueKind.QUOTED_NUMBER, ValueKind.PLACEHOLDER, None))
_NO_VALUE = "the payload has no value: it is empty, null or NaN"


class NoValues(Exception):
    """A record has no value that its rule keeps. This is routine, and only a preview reports it."""


class RowLayout:
    """The columns for records with the same keys and kinds of values, under one rule and one version of its table.

    Positions refer to a list of the record's values, followed by the levels of its topic and by None. `missing` are
    the columns that the table lacks. `error` is set if a key cannot have a column, and `diversion` describes a value
    that goes to a column with the suffix of a type. `positions` are the values to store, of which the `unplaced` ones
    lack a column. The keys of the `unnamed` positions cause `error`, and the `misspelled` ones
    differ in case from a path of `fields` or from their column's first key. `new_comments` record such first keys.
    """

    def __init__(
        self,
        rule: MqttRule,
        table: Table | None,
        field_level: str,
        keys: tuple[str, ...],
        kinds: ValueKinds,
        misfits: frozenset[int],
        only: frozenset[int] | None,
    ) -> None:
        """Match the keys. Raises NoValues or CallerError if there is no row.

        `field_level` is the topic's `{field}`. The values at the positions `misfits` have failed to convert.
        `only` selects the positions to store. The other values still take their columns' names.
        """
        self.rule = rule
        self.table = table
        self.keys = keys
        self.kinds = kinds
        self.misfits = misfits
        self._only = only
        self.positions: set[int] = set()
        self.unplaced: set[int] = set()
        self.unnamed: set[int] = set()
        self.new_comments: dict[TableColumn, str] = {}
        self.diversion = ""
        self.missing: list[TableColumn] = []
        self.error: CallerError | None = None
        self.attributes: list[tuple[TableColumn, int]] = []
        self._existing = NEW_TABLE if table is None else table.by_name
        self._reserved = NEW_TABLE if table is None else table.by_written_name
        self._used: dict[str, TableColumn] = {}
        self._packers: dict[bool, RowPacker] = {}
        kept = _kept_values(rule, field_level, keys, kinds)
        self.misspelled = _misspelled_fields(rule, keys, kinds)
        self.counts = count_values(rule, keys, kinds)
        self._numbers = _getter([position for _, position, kind in kept if kind is ValueKind.NUMBER])
        self.texts = _getter([position for _, position, kind in kept if kind is ValueKind.TEXT])
        positions = {key: position for position, key in enumerate(keys) if kinds[position] is not None}
        if rule.time and rule.time not in positions:
            raise rule_mismatch(_lacks("time", rule.time, keys))
        self.time_position = positions[rule.time] if rule.time else None

        tags = self._match_tags(positions, keys)
        self.identity = list(tags.items())
        self.tag_positions = [tags.get(tag.name, _ABSENT) for tag in (table.tags if table else ())]
        tag_kinds = [kinds[position] if position in range(len(keys)) else None for position in self.tag_positions]
        are_texts = _ABSENT not in self.tag_positions and _TEXT_OR_LEVEL.issuperset(tag_kinds)
        self._text_tags = _getter(self.tag_positions) if are_texts else None
        self._storage_path = "" if table is None else table.storage_path
        self.has_tags = table is not None and not self.missing

        fields = sorted(self._match_fields(kept), key=lambda field: field[0].id)
        self.fields = [column for column, _, _ in fields]
        self.field_positions = [position for _, position, _ in fields]
        self.converters = [convert for _, _, convert in fields]
        self._field_values = _getter(self.field_positions)
        self._has_only_doubles = all(convert is float for convert in self.converters)
        self.is_storable = self.has_tags and bool(self.positions) and bool(fields or self.attributes)
        self.placed_count = len(self.positions - self.unplaced)

    @cached_property
    def value_positions(self) -> list[int]:
        """The positions of the record's values that are neither null, nor its time, nor a tag."""
        reserved = {self.rule.time or None, *(path for path, _ in self.rule.tags)}
        return [position for position, key in enumerate(self.keys) if self.kinds[position] and key not in reserved]

    @cached_property
    def likely_names(self) -> list[int]:
        """The positions of the values whose keys are usual for a device, and of all values if the row has no tag."""
        return [
            position for position in self.value_positions if names_a_device(self.keys[position]) or not self.identity
        ]

    def suits(self, values: list[Any]) -> bool:
        """Return whether the values certainly need no other columns than the kinds of their classes do."""
        if self.texts is not None:
            texts = self.texts(values)
            if any(map(is_quoted_number, texts)) or (self.missing and any(map(is_placeholder, texts))):
                return False
        try:
            return self._numbers is None or hypot(*self._numbers(values)) < EXACT_DOUBLE_MAX
        except OverflowError:
            return False

    def cells(self, values: list[Any]) -> list[Any]:
        """Return the converted value of each field. Raises ValueError or OverflowError if one does not fit."""
        if self._field_values is None:
            return []
        fields = self._field_values(values)
        return list(map(float, fields) if self._has_only_doubles else map(call, self.converters, fields))

    def failing_fields(self, values: list[Any]) -> dict[int, TableColumn]:
        """Return the fields whose values do not fit them, by the positions of these values."""
        failing = {}
        for column, position, convert in zip(self.fields, self.field_positions, self.converters, strict=True):
            try:
                convert(values[position])
            except ValueError, OverflowError:
                failing[position] = column
        return failing

    def device(self, values: list[Any]) -> str:
        """Return the device of a row. Raises CallerError if its tags are too long."""
        if self._text_tags is not None and (path := device_of_plain_tags(self._storage_path, self._text_tags(values))):
            return path
        return device_of_tags(self._storage_path, list(map(to_text, map(values.__getitem__, self.tag_positions))))

    def packer(self, is_compared: bool) -> RowPacker:
        """Return the packer for the fields, the row marker and, if `is_compared`, the remainder of the time."""
        if is_compared not in self._packers:
            shape = stored_shape(self.fields)
            self._packers[is_compared] = RowPacker(compared_shape(shape) if is_compared else shape)
        return self._packers[is_compared]

    def _match_tags(self, positions: dict[str, int], keys: tuple[str, ...]) -> dict[str, int]:
        """Return the position of each tag by the name of its column."""
        rule = self.rule
        sources = {name: len(keys) + level for name, level in rule.named_levels.items() if name != FIELD_LEVEL}
        sources |= {name: positions[path] for path, name in rule.tags if path in positions}
        if rule.tags and not sources:
            raise rule_mismatch(_lacks("tag", rule.tags[0][0], keys))
        # A tag is optional. But if it is evidently there, storing the row without it would split the device.
        paths = {rule.time, *(path for path, _ in rule.tags)}
        for path in [path for path, _ in rule.tags if path not in keys]:
            if any(_LIST_POSITION.sub("", key).lower() == path.lower() for key in positions.keys() - paths):
                raise rule_mismatch(f"{_lacks('tag', path, keys)} (paths are case-sensitive; a list needs 'list')")
        tags = {}
        renamed = {} if self.table is None else _renamed_tags(rule, self.table)
        for name, position in sources.items():
            column = self._column(renamed.get(name, name), Category.TAG, ValueKind.TEXT)
            if column.category is Category.ATTRIBUTE:
                self.attributes.append((column, position))
            else:
                tags[column.name] = position
        return tags

    def _match_fields(self, kept: list[_KeptValue]) -> Iterator[tuple[TableColumn, int, Converter]]:
        """Yield the column, position and converter of each value whose field exists."""
        quoted: list[tuple[TableColumn, int]] = []
        for name, position, exact in kept:
            kind = ValueKind.TEXT if exact is ValueKind.PLACEHOLDER else exact
            if not 0 < len(name.lower()) <= TABLE_NAME_CHARS_MAX or not name.isprintable():
                text = f"the key {abbreviate(name)!r} must have 1 to {TABLE_NAME_CHARS_MAX} printable characters"
                self.error = invalid_payload(text)
                self.unnamed.add(position)
                continue
            # The items of a list are often different signals under one key, so one's 1 is not another's true.
            may_convert = position not in self.misfits and not self.rule.list_path
            missing_count = len(self.missing)
            column = self._column(name, Category.FIELD, exact, may_convert=may_convert)
            if self._only is not None and position not in self._only:
                del self.missing[missing_count:]
                continue
            if had_first_key_in_other_case(column, name):
                self.misspelled[position] = _other_case(column, name)
                continue
            self.positions.add(position)
            if column.name in self._existing and (comment := comment_with_first_key(column, name)) is not None:
                self.new_comments[column] = comment
            if column.category is Category.ATTRIBUTE:
                self.attributes.append((column, position))
            elif column.name not in self._existing:
                self.unplaced.add(position)
            elif kind is ValueKind.QUOTED_NUMBER and column.type is ClientType.DOUBLE and has_note(column, FROM_TEXT):
                quoted.append((column, position))
            elif kind in _MAY_BE_ROUNDED and column.type is ClientType.DOUBLE and _has_first_type(column):
                yield column, position, to_exact_double
            else:
                yield column, position, converter(kind, column.type)
        for column, position in quoted:  # last, so that no key loses its name to a copy
            yield from self._match_quoted(column, position)

    def _match_quoted(self, column: TableColumn, position: int) -> Iterator[tuple[TableColumn, int, Converter]]:
        """Yield the fields for a quoted number. From the first one such as "1.10" on, the text is stored too."""
        name = add_suffix(column.name, ClientType.TEXT.name)
        if position not in self.misfits and name not in self._existing:
            yield column, position, to_reversible_double
            return
        yield column, position, float
        copy = self._column(name, Category.FIELD, ValueKind.TEXT)
        self.diversion = self.diversion or f"'{column.name}' has quoted values as numbers, and '{copy.name}' as sent"
        if copy.name not in self._existing:
            self.unplaced.add(position)
        elif copy.category is Category.FIELD:
            yield copy, position, converter(ValueKind.TEXT, copy.type)

    def _column(self, key: str, category: Category, exact: ValueKind, *, may_convert: bool = False) -> TableColumn:
        """Choose an existing or new column. A name that is taken gets a suffix, as in line protocol."""
        name = key.lower()
        kind = ValueKind.TEXT if exact is ValueKind.PLACEHOLDER else exact
        roles = category, Category.ATTRIBUTE
        if (taken := self._reserved.get(name) or self._used.get(name)) is not None and taken.category not in roles:
            name = add_suffix(name, category.name)
        elif name in self._reserved and (label := self._reserved[name]).name != name:
            if category is Category.TAG:  # `_renamed_tags` has left it, because the rule also has the present name
                text = f"'{name}' and '{label.name}' stand for the renamed tag '{label.name}'"
                raise rule_mismatch(f"{text}: remove one from the rule, or add the other with ALTER TABLE")
            name = label.name

        def is_free(candidate: str) -> bool:
            column = self._reserved.get(candidate)
            is_suitable = column is None or (column.name == candidate and column.category in roles)
            return candidate not in self._used and is_suitable and not (column and has_key_in_other_case(column, key))

        def typed_name(variant: str) -> str:
            if exact is ValueKind.PLACEHOLDER and variant not in self._existing:  # the first reading decides its type
                return add_suffix(variant, ClientType.STRING.name)
            return self._name_for_kind(variant, kind, may_convert)

        def is_usable(variant: str) -> bool:
            typed = typed_name(variant)
            is_final = typed in (variant, self._name_for_kind(typed, kind, False))
            return is_free(variant) and is_free(typed) and is_final

        variant = first_name(filter(is_usable, self._variants(name, key)), name)
        name = typed_name(variant)
        if (column := self._existing.get(name)) is None:
            notes = key_note(key) + _notes(kind, has_suffix=name != variant) if category is Category.FIELD else None
            column = TableColumn(name, NEW_TYPES[kind], category, comment=notes)
            self.missing.append(column)
        if name != variant:
            self.diversion = f"a value for '{variant}' is in '{name}'"
        self._used[name] = self._used[variant] = column
        return column

    def _variants(self, name: str, key: str) -> Iterator[str]:
        """Yield the numbered forms of a name. One that was added for this key comes first, so its series continues."""
        if add_suffix(name, 2) in self._existing:
            existing = filter(None, map(self._existing.get, numbered_names(name)))
            yield from (column.name for column in existing if has_key(column, key))
        yield from numbered_names(name)

    def _name_for_kind(self, name: str, kind: ValueKind, may_convert: bool) -> str:
        """Return the name, with the suffix of a type if it belongs to a field for other kinds of values."""
        column = self._existing.get(name)
        if column is None or column.category is not Category.FIELD or column.type is NEW_TYPES[kind]:
            return name
        typed_name = add_suffix(name, NEW_TYPES[kind].name)
        typed = self._existing.get(typed_name)
        if column.type in TEXT_TYPES and not has_note(column, TEXT_ONLY):
            is_converted = kind is not ValueKind.NUMBER  # one "unavailable" must not turn all readings into text
        elif not is_added_by_rule(column):  # a user's type is binding, unlike that of whichever value arrived first
            is_converted = typed is None
        else:
            may_fit = may_convert and kind in _CONVERTED_KINDS.get(column.type, ()) and not has_note(column, FROM_TEXT)
            is_converted = may_fit and (typed is None or has_note(typed, MISFITS_ONLY))
        return name if is_converted else typed_name


def _other_case(column: TableColumn, key: str) -> str:
    return (
        f"the column '{column.name}' has taken the key '{key}' in another case. If both are one signal, set a comment "
        f"of your own on it; otherwise add the column '{add_suffix(column.name, 2)}' "
        f"with the comment 'MQTT{key_note(key)}'"
    )


def _has_first_type(column: TableColumn) -> bool:
    """Return whether a field has the type of its first value, so that no user has accepted its rounding."""
    return is_added_by_rule(column) or is_inferred(column)


def _renamed_tags(rule: MqttRule, table: Table) -> dict[str, str]:
    """Return the current name of each renamed tag of a rule. Adding such a tag again would split each device."""
    names = [*(name for name in rule.named_levels if name != FIELD_LEVEL), *(name for _, name in rule.tags)]
    renamed: dict[str, str] = {}
    for name in names:
        column = table.renamed_labels.get(name) or table.renamed_labels.get(add_suffix(name, Category.TAG.name))
        chain: dict[str, str] = {}
        old_name = name
        # If the new name is that of another tag of the rule, the rule must mean that one by its earlier name too.
        while column is not None and old_name not in chain:
            chain[old_name] = column.name
            if column.name not in names:
                renamed |= chain
                break
            old_name = column.name
            column = table.labels_by_earlier_name.get(old_name)
    return renamed


def _notes(kind: ValueKind, *, has_suffix: bool) -> str:
    """Return the end of the comment for a new field."""
    notes = MISFITS_ONLY if has_suffix else ""
    if kind is ValueKind.QUOTED_NUMBER:
        return notes + FROM_TEXT
    return notes + TEXT_ONLY if NEW_TYPES[kind] is ClientType.STRING else notes


def _getter(positions: list[int]) -> Callable[[list[Any]], Sequence[Any]] | None:
    """Return a function that selects these positions of a list, or None if there are none."""
    if len(positions) == 1:
        return itemgetter(slice(positions[0], positions[0] + 1))
    return itemgetter(*positions) if positions else None


def _kept_values(rule: MqttRule, field_level: str, keys: tuple[str, ...], kinds: ValueKinds) -> list[_KeptValue]:
    """Return the values that become fields, in the order in which they choose their columns."""
    reserved = {rule.time or None, *(path for path, _ in rule.tags)}
    present = [
        (key, position, kind)
        for position, (key, kind) in enumerate(zip(keys, kinds, strict=True))
        if kind is not None and key not in reserved
    ]
    kept = [
        (name, position, kind)
        for key, position, kind in present
        if (name := _field_name(rule, field_level, key)) is not None
    ]
    if not kept:
        reason = _lacks("value", ", ".join(rule.fields), keys) if rule.fields else _NO_VALUE
        if hint := _rule_mistake(rule.fields, [key for key, _, _ in present]):
            raise rule_mismatch(f"{reason} ({hint})")
        raise NoValues(reason)
    if len(kept) > TABLE_COLUMNS_BY_RULES_MAX:
        raise invalid_payload(f"a row has over {TABLE_COLUMNS_BY_RULES_MAX:,} values: select some with 'fields'")
    if len({name.lower() for name, _, _ in kept}) < len(kept):
        kept.sort(reverse=True)  # keys that differ only in case get the same columns in any order
    return kept


def count_values(rule: MqttRule, keys: tuple[str, ...], kinds: ValueKinds) -> ValueCounts:
    """Count the values of a record, apart from its time and tags."""
    reserved = {rule.time or None, *(path for path, _ in rule.tags)}
    positions = [position for position, key in enumerate(keys) if key not in reserved]
    present = {position for position in positions if kinds[position] is not None}
    left_out = {position for position in present if _field_name(rule, "", keys[position]) is None}
    skipped = len(left_out.difference(_misspelled_fields(rule, keys, kinds)))
    return ValueCounts(len(present) - skipped, len(positions) - len(present), skipped)


def _misspelled_fields(rule: MqttRule, keys: tuple[str, ...], kinds: ValueKinds) -> dict[int, str]:
    """Return the positions of the values that a path of `fields` was evidently meant to keep, each with the reason."""
    if not (absent := [path for path in rule.fields if not any(f"{key}.".startswith(f"{path}.") for key in keys)]):
        return {}
    reserved = {rule.time, *(path for path, _ in rule.tags)}
    return {
        position: f"the option 'fields' leaves out '{abbreviate(key)}' ({hint})"
        for position, key in enumerate(keys)
        if kinds[position] is not None and key not in reserved and _field_name(rule, "", key) is None
        if (hint := _rule_mistake(absent, [key]))
    }


def _rule_mistake(paths: Sequence[str], keys: list[str]) -> str:
    """Explain why paths of `fields` miss values that they were evidently meant to keep, or return "" if they don't."""
    prefixes = tuple(f"{path.lower()}." for path in paths)
    for key in keys:
        if f"{key.lower()}.".startswith(prefixes):
            return "paths are case-sensitive"
        if f"{_LIST_POSITION.sub('', key).lower()}.".startswith(prefixes):
            path = "".join(_LIST_POSITION.split(key)[:-1])
            return f"use list='{path}'; paths are case-sensitive"
    return ""


def _field_name(rule: MqttRule, field_level: str, key: str) -> str | None:
    """Return the name of a key's field, or None if the rule does not keep it."""
    if rule.fields and not any(key == path or key.startswith(f"{path}.") for path in rule.fields):
        return None
    if len(rule.fields) == 1:
        if key == rule.fields[0]:
            return field_level or key.rpartition(".")[2]
        key = key[len(rule.fields[0]) + 1 :]
    if not field_level:
        return key
    return field_level + key.removeprefix(BARE_KEY) if key.partition(".")[0] == BARE_KEY else f"{field_level}.{key}"


def _lacks(role: str, path: str, keys: tuple[str, ...]) -> str:
    return f"the payload has no {role} at '{path}'; its keys are: {abbreviate(', '.join(keys))}"
