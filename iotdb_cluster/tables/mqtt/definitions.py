"""Builds an MQTT rule from the clauses of its statement, and writes its options as SQL again."""

from __future__ import annotations

import re
from collections.abc import Mapping

from msgspec import UNSET, structs

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.limits import TABLE_NAME_CHARS_MAX, TABLE_TAGS_MAX
from iotdb_cluster.common.mqtt_rules import DEVICE_COLUMNS_DEFAULT, FIELD_LEVEL, TABLE_COLUMNS_BY_RULES_MAX, MqttRule
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.sql.source import abbreviate
from iotdb_cluster.tables.catalog import TIME_COLUMN
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.mqtt.times import UNITS_NS

CLAUSE_CHARS_MAX = 1_000
LEVELS_MAX = 32
_OPTIONS = ("list", "time", "time_unit", "time_zone", "tags", "fields", "ignore", "max_columns")
_LEVEL = re.compile(r"\{\w+\}|\+|[^{}+#\x00]*")
_REST = re.compile(r"\{\w+#\}|#")
_ALIAS = re.compile(r"\s+as\s+", re.IGNORECASE)


def define_rule(name: str, topic: str, table: ObjectName, options: Mapping[str, str]) -> MqttRule:
    """Return a valid rule, except that its zone is not checked. Raises CallerError."""
    for option, value in options.items():
        if option not in _OPTIONS:
            raise semantic_error(f"unknown option '{abbreviate(option)}': use {', '.join(_OPTIONS)}")
        if not value.strip() or len(value) > CLAUSE_CHARS_MAX:
            raise semantic_error(f"the option '{option}' must have 1 to {CLAUSE_CHARS_MAX} characters")
        if option.startswith("time_") and "time" not in options:
            raise semantic_error(f"the option '{option}' needs the path of the time: add time='...'")
    unit = options.get("time_unit", "").lower()
    if unit and unit not in UNITS_NS:
        raise semantic_error(f"unknown time_unit '{abbreviate(unit)}': use {', '.join(UNITS_NS)}")
    max_columns = options.get("max_columns", str(DEVICE_COLUMNS_DEFAULT))
    if not max_columns.isdecimal() or int(max_columns) > TABLE_COLUMNS_BY_RULES_MAX:
        raise semantic_error(f"max_columns must be an integer from 0 to {TABLE_COLUMNS_BY_RULES_MAX}")
    tags = tuple(map(_payload_tag, _paths(options, "tags")))
    tag_names = [*_level_names(topic), *(column for _, column in tags)]
    _check_tags(tag_names)
    if max(map(len, (name, *table, *tag_names))) > TABLE_NAME_CHARS_MAX:
        raise semantic_error(f"a name may have at most {TABLE_NAME_CHARS_MAX} characters")
    time = options.get("time", "").strip()
    zone = options.get("time_zone", "")
    rule = MqttRule(name, topic, *table, time, unit, zone, tags, _paths(options, "fields"), int(max_columns))
    return structs.replace(rule, list_path=_list_path(options) or UNSET, ignored=_ignored_filters(options) or UNSET)


def _list_path(options: Mapping[str, str]) -> str:
    paths = _paths(options, "list")
    if len(paths) > 1:
        raise semantic_error("the option 'list' takes one path: for a list inside a list, write 'outer.inner'")
    return "".join(paths)


def _ignored_filters(options: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(check_filter(text, "ignored topic") for text in _paths(options, "ignore"))


def check_filter(topic_filter: str, role: str) -> str:
    """Return a valid topic filter. Raises CallerError, whose message calls it by its `role`."""
    if _level_names(topic_filter):
        raise semantic_error(f"the {role} '{abbreviate(topic_filter)}' has a named level: use + or #")
    return topic_filter


def _level_names(topic: str) -> list[str]:
    """Validate a topic pattern, and return the names of its named levels."""
    levels = topic.split("/")
    if not 0 < len(topic) <= CLAUSE_CHARS_MAX or len(levels) > LEVELS_MAX:
        raise semantic_error(f"a topic must have 1 to {CLAUSE_CHARS_MAX} characters and at most {LEVELS_MAX} levels")
    for level in levels[:-1] if _REST.fullmatch(levels[-1]) else levels:
        if not _LEVEL.fullmatch(level):
            raise semantic_error(
                f"the topic level '{abbreviate(level)}' is invalid: a whole level is a text, a {{name}} or +, "
                "and the last one may be # or {name#}"
            )
    return [level.strip("{#}").lower() for level in levels if level.startswith("{")]


def _paths(options: Mapping[str, str], option: str) -> tuple[str, ...]:
    paths = tuple(path.strip() for path in options[option].split(",")) if option in options else ()
    if not all(paths):
        raise semantic_error(f"the option '{option}' has an empty path: write it like 'a.b, c'")
    return paths


def _payload_tag(text: str) -> tuple[str, str]:
    path, *alias = _ALIAS.split(text, maxsplit=1)
    return path, (alias[0] if alias else path).lower()


def _check_tags(names: list[str]) -> None:
    if len(names) > TABLE_TAGS_MAX:
        raise semantic_error(f"a table may have at most {TABLE_TAGS_MAX} tags")
    if TIME_COLUMN in names:
        raise semantic_error("'time' is the time column and cannot be a tag: choose another name")
    for name in names:
        if names.count(name) > 1:
            raise semantic_error(f"the rule uses the name '{abbreviate(name)}' twice: rename a level or a tag")


def check_series_are_apart(rule: MqttRule) -> None:
    """Raise CallerError if nothing in a row would tell the topics apart that an unnamed wildcard matches.

    A wildcard may stay unnamed if a tag of the payload replaces it, or if a tag follows or precedes it and the last
    wildcard has a name.
    """
    wildcards = [level for level in rule.levels if level in ("+", "#") or level.startswith("{")]
    unnamed = [level for level in wildcards if not level.startswith("{")]
    has_tag_level = any(name != FIELD_LEVEL for name in rule.named_levels)
    if rule.tags or not unnamed or (has_tag_level and wildcards[-1].startswith("{")):
        return
    names = "{name#} or {field#}" if unnamed[-1] == "#" else "{name} or {field}"
    raise semantic_error(
        f"topics that differ only at {unnamed[-1]} would share their series: write {names} there, "
        "or take the device's name from the payload with the option 'tags'"
    )


def options_text(rule: MqttRule) -> str:
    """Return the contents of the rule's WITH clause."""
    tags = ", ".join(path if column == path.lower() else f"{path} AS {column}" for path, column in rule.tags)
    max_columns = "" if rule.max_columns == DEVICE_COLUMNS_DEFAULT else str(rule.max_columns)
    fields = ", ".join(rule.fields)
    ignored = ", ".join(rule.ignored or ())
    values = rule.list_path or "", rule.time, rule.time_unit, rule.time_zone, tags, fields, ignored, max_columns
    options = zip(_OPTIONS, values, strict=True)
    return ", ".join(f"{option}={quote_string(value)}" for option, value in options if value)
