"""The grammar rules of statements about alerts and receivers. No error quotes a value that may be a secret."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from urllib.parse import urlsplit

from lark.lexer import Token
from msgspec import UNSET, UnsetType

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.receiver_records import ReceiverOptions
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.sql.names import unquote
from iotdb_cluster.sql.source import SOURCE
from iotdb_cluster.sql.times import duration_of, is_duration
from iotdb_cluster.tables import alert_statements as st
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA
from iotdb_cluster.tables.errors import semantic_error, syntax_error
from iotdb_cluster.tables.parsing.definitions import Properties, view_properties
from iotdb_cluster.tables.parsing.links import Options, OptionValue, check_option_names, record_name
from iotdb_cluster.tables.parsing.names import fold_name
from iotdb_cluster.tables.parsing.values import date_time
from iotdb_cluster.tables.statements import (
    Condition,
    DeleteComparison,
    RefreshMaterializedView,
    RelationKind,
    TableSelect,
)

CONDITION_CHARS_MAX = 4_000
DURATION_DAYS_MAX = 366  # of FOR
WAIT_DAYS_MAX = 3  # so that an episode is still news when its window counts
_WAIT = "wait"
NOTIFIED_MAX = 16  # receivers of one alert
URL_CHARS_MAX = 2_000
HEARTBEAT_MS_MIN = 10_000
_ONLY_TAG_TESTS = (
    "select the devices by their tags with =, IN and AND, as in WHERE site = 'north' AND unit IN ('a', 'b')"
)


def _duration(text: str) -> int:
    precision = SOURCE.get().context.precision
    if (duration := duration_of(text, precision).total) > from_ms(DURATION_DAYS_MAX * DAY_MS, precision):
        raise semantic_error(f"the duration after FOR may be at most {DURATION_DAYS_MAX}d")
    return duration


def _wait_ms(properties: Properties) -> int | UnsetType | None:
    if _WAIT not in properties:
        return UNSET
    if (text := properties[_WAIT].strip("'")) == "none":
        return None
    if not is_duration(text) or (wait_ms := duration_of(text, "ms").total) > WAIT_DAYS_MAX * DAY_MS:
        raise semantic_error(
            f"the property '{_WAIT}' must be NONE, or a duration such as 10m of up to {WAIT_DAYS_MAX}d"
        )
    return wait_ms


def _condition_text(text: Token) -> str:
    if len(text) > CONDITION_CHARS_MAX:
        raise semantic_error(f"the condition of an alert may have at most {CONDITION_CHARS_MAX} characters")
    return str(text)


def _tag_tests(condition: Condition) -> Iterator[tuple[str, set[str]]]:
    """Yield each tag that a condition tests, with the values that it may have."""
    if isinstance(condition, DeleteComparison):
        if condition.operator != "=" or not isinstance(condition.value, str):
            raise semantic_error(_ONLY_TAG_TESTS)
        yield condition.column, {condition.value}
        return
    tests = [test for part in condition.parts for test in _tag_tests(part)]
    if condition.is_and:
        yield from tests
    elif len({tag for tag, _ in tests}) == 1 and len(tests) == len(condition.parts):
        yield tests[0][0], set().union(*(values for _, values in tests))
    else:
        raise semantic_error(_ONLY_TAG_TESTS)


def _require_alert(kind: RelationKind | None, clause: str) -> None:
    if kind is not RelationKind.ALERT:
        raise syntax_error(f"{clause} is a clause of ALTER ALERT")


class AlertRules:
    """Parser callbacks for the statements about alerts."""

    def alert_delay(self, *tokens: Token) -> int:
        if tokens and tokens[0].type != "DURATION":
            raise syntax_error("write the duration after FOR as a number and a unit without a space: 30s, 5m or 2h")
        return _duration(tokens[0]) if tokens else 0

    def alert_end(self, condition: Token | None = None) -> str:
        return "" if condition is None else _condition_text(condition)

    def alert_definition(self, source: ObjectName, when: Token, delay: int, until: str) -> st.AlertDefinition:
        return st.AlertDefinition(source, _condition_text(when), delay, until)

    def notified(self, names: tuple[str, ...] | Token = ()) -> tuple[str, ...]:
        if isinstance(names, Token):
            raise semantic_error("NOTIFY takes the name of a receiver without quotes: see CREATE RECEIVER")
        if len(names) > NOTIFIED_MAX:
            raise semantic_error(f"an alert can notify at most {NOTIFIED_MAX} receivers")
        return tuple(dict.fromkeys(name.lower() for name in names))

    def create_alert(
        self,
        replace: bool,
        if_not_exists: bool,
        table: ObjectName,
        comment: str | None,
        definition: st.AlertDefinition,
        receivers: tuple[str, ...],
        properties: Properties,
    ) -> st.CreateAlert:
        ttl_ms, zone = view_properties(properties, _WAIT)
        wait_ms = _wait_ms(properties)
        return st.CreateAlert(table, definition, receivers, ttl_ms, zone, comment, if_not_exists, replace, wait_ms)

    def alert_since(self, since: int | str | None = None) -> int | None:
        return date_time(since, SOURCE.get().context) if isinstance(since, str) else since

    def preview_alert(
        self, definition: st.AlertDefinition, since: int | None, properties: Properties
    ) -> st.PreviewAlert:
        if "ttl" in properties:
            raise semantic_error("a preview stores nothing, so it has no TTL: use SINCE to limit its time")
        return st.PreviewAlert(definition, since, view_properties(properties, _WAIT)[1], _wait_ms(properties))

    def alert_devices(self, condition: Condition | None = None) -> st.TagValues:
        tests = [] if condition is None else list(_tag_tests(condition))
        if len(dict(tests)) < len(tests):
            raise semantic_error("the condition can test each tag only once: list its values with IN")
        return {tag: tuple(sorted(values)) for tag, values in tests}

    def mute_alert(
        self, kind: RelationKind | None, if_exists: bool, table: ObjectName, duration: Token, tags: st.TagValues
    ) -> st.MuteDevices:
        _require_alert(kind, "MUTE")
        return st.MuteDevices(table, if_exists, tags, _duration(duration))

    def retire_devices(
        self, kind: RelationKind | None, if_exists: bool, table: ObjectName, tags: st.TagValues
    ) -> st.RetireDevices:
        _require_alert(kind, "RETIRE")
        if not tags:
            raise semantic_error("RETIRE needs WHERE with the tags of the devices: to end the whole alert, drop it")
        return st.RetireDevices(table, if_exists, tags)

    def resume_alert(
        self, kind: RelationKind | None, if_exists: bool, table: ObjectName, tags: st.TagValues
    ) -> st.ResumeDevices:
        _require_alert(kind, "RESUME")
        return st.ResumeDevices(table, if_exists, tags)

    def refresh_alert(self, table: ObjectName) -> RefreshMaterializedView:
        return RefreshMaterializedView(table, RelationKind.ALERT)

    def show_alerts(self, database: Token | None = None) -> TableSelect:
        where = "" if database is None else f" WHERE database = {quote_string(fold_name(database))}"
        return TableSelect(f"SELECT * FROM {INFORMATION_SCHEMA}.alerts{where}")


def _console(value: OptionValue) -> str:
    text = str(value).rstrip("/").removesuffix("/console")
    try:
        parts = urlsplit(text)
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or len(text) > URL_CHARS_MAX or not text.isprintable() or not set(text).isdisjoint(" @?#"):
        raise semantic_error("console must be the address at which readers open the console, such as 'https://host'")
    return text


def _flag(value: OptionValue) -> bool:
    if str(value).lower() not in ("true", "false"):
        raise semantic_error("problems must be true or false")
    return str(value).lower() == "true"


def _heartbeat_ms(value: OptionValue) -> int:
    interval_ms = duration_of(value, "ms").total if isinstance(value, str) and is_duration(value) else 0
    if not HEARTBEAT_MS_MIN <= interval_ms <= DAY_MS:
        raise semantic_error("heartbeat must be a duration from 10s to 1d, such as 5m, or DEFAULT for none")
    return interval_ms


# The field of `ReceiverOptions` and the conversion for each option.
_OPTIONS: dict[str, tuple[str, Callable[[OptionValue], OptionValue]]] = {
    "console": ("console", _console),
    "problems": ("wants_problems", _flag),
    "heartbeat": ("heartbeat_ms", _heartbeat_ms),
}


def _option_changes(options: Options) -> st.OptionChanges:
    check_option_names(options, _OPTIONS)
    changes = {}
    for name, value in options.items():
        field, convert = _OPTIONS[name]
        changes[field] = getattr(ReceiverOptions(), field) if value is None else convert(value)
    return changes


class ReceiverRules:
    """Parser callbacks for the statements about receivers."""

    def receiver_url(self, text: Token) -> str:
        url = unquote(text).strip()
        if len(url) > URL_CHARS_MAX or not url.isprintable():
            raise semantic_error(f"the URL must be one line of at most {URL_CHARS_MAX} characters")
        return url

    def create_receiver(
        self, if_not_exists: bool, name: Token, url: str, options: Options | None = None
    ) -> st.CreateReceiver:
        return st.CreateReceiver(record_name(name), url, _option_changes(options or {}), if_not_exists)

    def set_receiver_url(self, name: Token, url: str) -> st.SetReceiverUrl:
        return st.SetReceiverUrl(fold_name(name), url)

    def set_receiver_options(self, name: Token, options: Options) -> st.SetReceiverOptions:
        return st.SetReceiverOptions(fold_name(name), _option_changes(options))

    def pause_receiver(self, name: Token) -> st.PauseReceiver:
        return st.PauseReceiver(fold_name(name), is_paused=True)

    def resume_receiver(self, name: Token) -> st.PauseReceiver:
        return st.PauseReceiver(fold_name(name), is_paused=False)

    def test_receiver(self, name: Token) -> st.SendTestMessage:
        return st.SendTestMessage(fold_name(name))

    def drop_receiver(self, if_exists: bool, name: Token) -> st.DropReceiver:
        return st.DropReceiver(fold_name(name), if_exists)

    def grant_receiver(self, name: Token, holder: tuple[bool, str]) -> st.GrantReceiver:
        return st.GrantReceiver(fold_name(name), *holder, grant=True)

    def revoke_receiver(self, name: Token, holder: tuple[bool, str], behavior: DropBehavior) -> st.GrantReceiver:
        return st.GrantReceiver(fold_name(name), *holder, grant=False, behavior=behavior)

    def show_receivers(self) -> st.ShowReceivers:
        return st.ShowReceivers()
