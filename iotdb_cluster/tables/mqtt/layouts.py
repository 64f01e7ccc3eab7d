"""Matches the keys of a record with the columns of a rule's table. Records with equal keys share the result."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TypeAlias

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import TABLE_NAME_CHARS_MAX
from iotdb_cluster.common.mqtt_rules import FIELD_LEVEL, TABLE_COLUMNS_BY_RULES_MAX, MqttRule
from iotdb_cluster.common.packed_cells import RowPacker
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import Category, Table, TableColumn
from iotdb_cluster.tables.line_protocol.targets import NEW_TABLE, add_suffix, first_name, numbered_names
from iotdb_cluster.tables.mqtt.payloads import BARE_KEY, invalid_payload
from iotdb_cluster.tables.mqtt.values import TEXT_TYPES, Converter, converter
from iotdb_cluster.tables.rows import compared_shape, stored_shape

ValueTypes: TypeAlias = tuple[ClientType | None, ...]  # None for a null
_ABSENT = -1
_NO_VALUE = "the payload has no value: it is empty, null or NaN"


class RowLayout:
    """The columns for records with the same keys and value types, under one rule and one version of its table.

    Positions refer to a list of the record's values, followed by the levels of its topic and by None. `missing` are
    the columns that the table lacks. `error` is set if a key cannot have a column.
    """

    def __init__(
        self, rule: MqttRule, table: Table | None, field_level: str, keys: tuple[str, ...], types: ValueTypes
    ) -> None:
        """Match the keys. `field_level` is the topic's `{field}`. Raises CallerError if such records give no row."""
        self.rule = rule
        self.table = table
        self.missing: list[TableColumn] = []
        self.error: CallerError | None = None
        self.attributes: list[tuple[TableColumn, int]] = []
        self._existing = NEW_TABLE if table is None else table.by_name
        self._used: dict[str, TableColumn] = {}
        self._packers: dict[bool, RowPacker] = {}
        positions = {key: position for position, key in enumerate(keys) if types[position] is not None}
        if rule.time and rule.time not in positions:
            raise _lacks("time", rule.time, keys)
        self.time_position = positions[rule.time] if rule.time else None

        tags = self._match_tags(positions, keys)
        self.identity = list(tags.items())
        self.tag_positions = [tags.get(tag.name, _ABSENT) for tag in (table.tags if table else ())]
        has_tags = not self.missing

        fields = sorted(self._match_fields(field_level, keys, types), key=lambda field: field[0].id)
        self.fields = [column for column, _, _ in fields]
        self.field_positions = [position for _, position, _ in fields]
        self.converters = [convert for _, _, convert in fields]
        self.is_storable = has_tags and bool(fields or self.attributes)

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
            raise _lacks("tag", rule.tags[0][0], keys)
        tags = {}
        for name, position in sources.items():
            column = self._column(name, Category.TAG, ClientType.STRING)
            if column.category is Category.ATTRIBUTE:
                self.attributes.append((column, position))
            else:
                tags[column.name] = position
        return tags

    def _match_fields(
        self, field_level: str, keys: tuple[str, ...], types: ValueTypes
    ) -> Iterator[tuple[TableColumn, int, Converter]]:
        """Yield the column, position and converter of each value whose field exists."""
        rule = self.rule
        reserved = {rule.time or None, *(path for path, _ in rule.tags)}
        kept = [
            (name, position, kind)
            for position, (key, kind) in enumerate(zip(keys, types, strict=True))
            if kind is not None and key not in reserved and (name := _field_name(rule, field_level, key)) is not None
        ]
        if not kept:
            raise _lacks("value", ", ".join(rule.fields), keys) if rule.fields else invalid_payload(_NO_VALUE)
        if len(kept) > TABLE_COLUMNS_BY_RULES_MAX:
            raise invalid_payload(f"a row has over {TABLE_COLUMNS_BY_RULES_MAX:,} values: select some with 'fields'")
        if len({name.lower() for name, _, _ in kept}) < len(kept):
            kept.sort(reverse=True)  # keys that differ only in case get the same columns in any order
        for name, position, kind in kept:
            if not 0 < len(name.lower()) <= TABLE_NAME_CHARS_MAX or not name.isprintable():
                text = f"the key {abbreviate(name)!r} must have 1 to {TABLE_NAME_CHARS_MAX} printable characters"
                self.error = invalid_payload(text)
                continue
            column = self._column(name.lower(), Category.FIELD, kind)
            if column.category is Category.ATTRIBUTE:
                self.attributes.append((column, position))
            elif column.name in self._existing:
                yield column, position, converter(kind, column.type)

    def _column(self, name: str, category: Category, kind: ClientType) -> TableColumn:
        """Choose an existing or new column. A name that is taken gets a suffix, as in line protocol."""
        roles = category, Category.ATTRIBUTE

        def is_free(candidate: str) -> bool:
            column = self._existing.get(candidate)
            return candidate not in self._used and (column is None or column.category in roles)

        if (taken := self._existing.get(name) or self._used.get(name)) is not None:
            if taken.category not in roles:
                name = add_suffix(name, category.name)
            elif kind is ClientType.DOUBLE and taken.category is Category.FIELD and taken.type in TEXT_TYPES:
                name = add_suffix(name, kind.name)  # one device's "unavailable" must not turn all readings into text
        name = first_name(filter(is_free, numbered_names(name)), name)
        if (column := self._existing.get(name)) is None:
            column = TableColumn(name, kind, category)
            self.missing.append(column)
        self._used[name] = column
        return column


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


def _lacks(role: str, path: str, keys: tuple[str, ...]) -> CallerError:
    return invalid_payload(f"the payload has no {role} at '{path}'; its keys are: {abbreviate(', '.join(keys))}")
