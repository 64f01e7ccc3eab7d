"""The settings of a session. A value is refused if PostgreSQL would return other results with it than this server."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from datetime import tzinfo
from sys import getsizeof
from typing import NamedTuple

from iotdb_cluster.common.postgres.settings import DURATION_SETTINGS, format_duration, parse_duration
from iotdb_cluster.common.postgres.zones import session_zone
from iotdb_cluster.server.postgres.errors import PostgresError, SqlState, not_supported

SETTING_CHARS_MAX = 1_024  # of a name and its value together
CUSTOM_SETTINGS_MAX = 100
ISOLATION_LEVELS = ("read uncommitted", "read committed", "repeatable read", "serializable")
TRANSACTION_MODES = ("transaction_isolation", "transaction_read_only", "transaction_deferrable")
MESSAGE_LEVELS = (
    "debug5",
    "debug4",
    "debug3",
    "debug2",
    "debug1",
    "debug",
    "log",
    "info",
    "notice",
    "warning",
    "error",
)
_DATE_ORDERS = {"mdy": "MDY", "us": "MDY", "dmy": "DMY", "euro": "DMY", "european": "DMY", "ymd": "YMD"}


def parse_boolean(text: str) -> str:
    """Return "on" or "off". Raises ValueError."""
    if text.lower() in ("on", "true", "t", "yes", "y", "1"):
        return "on"
    if text.lower() in ("off", "false", "f", "no", "n", "0"):
        return "off"
    raise ValueError("expected on or off")


def parse_encoding(text: str) -> str:
    """Return the name of an encoding that needs no conversion from UTF-8. Raises ValueError."""
    name = {"utf8": "UTF8", "unicode": "UTF8", "sqlascii": "SQL_ASCII"}.get(re.sub("[^a-z0-9]", "", text.lower()))
    if name is None:
        raise ValueError(
            "the only supported encoding is UTF8; for psql, set the environment variable PGCLIENTENCODING=UTF8"
        )
    return name


def _date_style(text: str) -> str:
    words = [word for word in re.split("[, ]+", text.strip().lower()) if word != "iso"] or ["mdy"]
    if len(words) > 1 or words[0] not in _DATE_ORDERS:
        raise ValueError("the only supported style is ISO")
    return f"ISO, {_DATE_ORDERS[words[0]]}"


def _one_of(*choices: str, normalize: Callable[[str], str] = str.lower) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if (value := normalize(text)) not in choices:
            raise ValueError(f"this server supports {', '.join(choices)}")
        return value

    return parse


def _isolation_level(text: str) -> str:
    """Return the level that applies. Tools such as DuckDB always ask for REPEATABLE READ, so it is not refused."""
    if text.lower() == "serializable":
        reason = "SERIALIZABLE is not supported, because transactions have no snapshot here: use READ COMMITTED"
        raise PostgresError(SqlState.NOT_SUPPORTED, reason)
    level = _one_of("read uncommitted", "read committed", "repeatable read")(text)
    return "read committed" if level == "repeatable read" else level


class _Setting(NamedTuple):
    name: str
    default: str
    parse: Callable[[str], str] | None = None  # None if the setting cannot be changed
    is_reported: bool = False


_PLANNER_SWITCHES = ("bitmapscan", "hashagg", "hashjoin", "indexscan", "mergejoin", "nestloop", "seqscan", "sort")
_SETTINGS = {
    setting.name.lower(): setting
    for setting in (
        _Setting("application_name", "", lambda text: re.sub("[^ -~]", "?", text)[:63], is_reported=True),
        _Setting("block_size", "8192"),
        _Setting("bytea_output", "hex", _one_of("hex")),
        _Setting("client_encoding", "UTF8", parse_encoding, is_reported=True),
        _Setting("client_min_messages", "notice", _one_of(*MESSAGE_LEVELS)),
        _Setting("DateStyle", "ISO, MDY", _date_style, is_reported=True),
        _Setting("default_table_access_method", "heap", _one_of("heap")),
        _Setting("default_transaction_deferrable", "off", parse_boolean),
        _Setting("default_transaction_isolation", "read committed", _isolation_level),
        _Setting("default_transaction_read_only", "off", parse_boolean, is_reported=True),
        _Setting("extra_float_digits", "1", _one_of("1", "2", "3")),
        _Setting("in_hot_standby", "off", is_reported=True),
        _Setting("integer_datetimes", "on", is_reported=True),
        _Setting("IntervalStyle", "postgres", _one_of("postgres"), is_reported=True),
        _Setting("is_superuser", "off", is_reported=True),
        _Setting("lc_collate", "C.UTF-8"),
        _Setting("lc_ctype", "C.UTF-8"),
        *(
            _Setting(f"lc_{subject}", "C", _one_of("C", "C.UTF-8", normalize=str.upper))
            for subject in ("messages", "monetary", "numeric", "time")
        ),
        _Setting("max_connections", ""),
        _Setting("max_identifier_length", "63"),
        _Setting("max_index_keys", "32"),
        _Setting("role", "none", str),
        _Setting("search_path", '"$user", public', str),
        _Setting("server_encoding", "UTF8", is_reported=True),
        _Setting("server_version", "15.0", is_reported=True),
        _Setting("server_version_num", "150000"),
        _Setting("session_authorization", "", str, is_reported=True),
        _Setting("ssl", "off"),
        _Setting("ssl_renegotiation_limit", "0", _one_of("0")),  # Npgsql sends it over TLS
        _Setting("standard_conforming_strings", "on", _one_of("on", normalize=parse_boolean), is_reported=True),
        *(_Setting(name, "0", lambda text: format_duration(parse_duration(text))) for name in DURATION_SETTINGS),
        _Setting("TimeZone", "UTC", lambda text: session_zone(text)[0], is_reported=True),
        _Setting("transaction_deferrable", "off", parse_boolean),
        _Setting("transaction_isolation", "read committed", _isolation_level),
        _Setting("transaction_read_only", "off", parse_boolean),
        _Setting("transaction_timeout", "0", _one_of("0")),  # in the output of pg_dump 17 and later
        _Setting("xmloption", "content", _one_of("content", "document")),  # in the output of pg_dump
        # Clients set these to tune PostgreSQL. They cannot change a result, and have no effect here.
        *(_Setting(f"enable_{method}", "on", parse_boolean) for method in _PLANNER_SWITCHES),
        *(_Setting(f"tcp_keepalives_{subject}", "0", str) for subject in ("count", "idle", "interval")),
        _Setting("check_function_bodies", "on", parse_boolean),
        _Setting("cursor_tuple_fraction", "0.1", str),
        _Setting("effective_cache_size", "4GB", str),
        _Setting("escape_string_warning", "on", parse_boolean),
        _Setting("geqo", "on", parse_boolean),
        _Setting("jit", "off", parse_boolean),
        _Setting("max_parallel_workers_per_gather", "0", str),
        _Setting("plan_cache_mode", "auto", _one_of("auto", "force_custom_plan", "force_generic_plan")),
        _Setting("random_page_cost", "4", str),
        _Setting("row_security", "on", parse_boolean),
        _Setting("synchronize_seqscans", "on", parse_boolean),
        _Setting("synchronous_commit", "on", str),
        _Setting("work_mem", "4MB", str),
    )
}
_REPORTED = [name for name, setting in _SETTINGS.items() if setting.is_reported]


def display_name(name: str) -> str:
    return _SETTINGS[name].name if name in _SETTINGS else name


def settings_bytes(values: Mapping[str, str]) -> int:
    """Estimate the memory of a state of the settings."""
    return getsizeof(values) + sum(map(len, values)) + sum(map(len, values.values()))


def _unknown(name: str) -> PostgresError:
    return PostgresError(SqlState.UNKNOWN_OBJECT, f'unrecognized configuration parameter "{name}"')


def startup_settings(options: Mapping[str, str]) -> dict[str, str]:
    """Return the settings of a startup message, including the `-c name=value` arguments in its `options`."""
    words = (re.sub(r"\\(.)", r"\1", word) for word in re.findall(r"(?:\\.|\S)+", options.get("options", "")))
    values = {}
    for word in words:
        name, equals, value = (next(words, "") if word == "-c" else word[2:]).partition("=")
        if not equals or not word.startswith(("-c", "--")):
            raise PostgresError(SqlState.SYNTAX_ERROR, f"invalid connection option {word}: expected -c name=value")
        values[name.replace("-", "_").lower()] = value
    if options.get("replication", "off") not in ("off", "false", "no", "0"):
        raise not_supported("replication")
    for name, value in options.items():
        if name not in ("user", "database", "options", "replication") and not name.startswith("_pq_."):
            values[name.lower()] = value
    return values


class SettingValues(NamedTuple):
    """An immutable state of the settings: the values in effect, and those that remain after a commit."""

    current: Mapping[str, str]
    lasting: Mapping[str, str]


class SessionSettings:
    """A session's settings by lower-case name. A rollback assigns an earlier `state`."""

    def __init__(self, server_values: Mapping[str, str], client_values: Mapping[str, str]) -> None:
        """Validate the values of the startup message. This may read the file of a time zone."""
        self._initial = {name: setting.default for name, setting in _SETTINGS.items()} | dict(server_values)
        self.state = SettingValues(self._initial, self._initial)
        self._initial |= {name: self.validate(name, value) for name, value in client_values.items()}
        self._reported: Mapping[str, str] = {}  # the values at the last call of `take_reports`
        self._settled: SettingValues | None = None  # the state after the last transaction
        self.end_transaction()

    @property
    def zone(self) -> tzinfo:
        return session_zone(self.get("timezone"))[1]

    def get(self, name: str) -> str:
        if name not in self.state.current:
            raise _unknown(name)
        return self.state.current[name]

    def duration_ms(self, name: str) -> int:
        text = self.state.current[name]
        return 0 if text == "0" else parse_duration(text)

    def validate(self, name: str, text: str | None) -> str:
        """Return a value in canonical form, or the initial value for None. This may read the file of a time zone."""
        if len(name) + len(text or "") > SETTING_CHARS_MAX:
            raise PostgresError(SqlState.LIMIT_EXCEEDED, f"a setting can have at most {SETTING_CHARS_MAX} characters")
        if name not in _SETTINGS and "." not in name:
            raise _unknown(name)
        setting = _SETTINGS.get(name) or _Setting(name, "", str)
        if setting.parse is None:
            raise PostgresError(SqlState.FIXED_SETTING, f'parameter "{name}" cannot be changed')
        initial, user = self._initial.get(name, ""), self._initial["session_authorization"]
        if text is None:
            return initial
        if name in ("role", "session_authorization") and text not in (initial, user):
            raise not_supported("changing the user of a session")
        if name == "datestyle" and text.strip().lower() == "iso":  # the order of day and month stays
            return self.get(name)
        try:
            return setting.parse(text)
        except ValueError as error:
            reason = f'invalid value for parameter "{setting.name}": "{text}": {error}'
            raise PostgresError(SqlState.INVALID_VALUE, reason) from None

    def assign(self, name: str, value: str, *, is_local: bool) -> None:
        """Apply a value that `validate` has returned."""
        current, lasting = self.state
        if name not in current and len(current) >= len(_SETTINGS) + CUSTOM_SETTINGS_MAX:
            raise PostgresError(SqlState.LIMIT_EXCEEDED, f"a session can have {CUSTOM_SETTINGS_MAX} custom settings")
        self.state = SettingValues({**current, name: value}, lasting if is_local else {**lasting, name: value})

    def reset_all(self) -> None:
        values = self._initial | {name: self.get(name) for name in TRANSACTION_MODES}
        self.state = SettingValues(values, values)

    def end_transaction(self) -> None:
        """Discard the values of SET LOCAL and SET TRANSACTION."""
        if self.state is not self._settled:
            lasting = self.state.lasting
            values = {**lasting, **{name: lasting[f"default_{name}"] for name in TRANSACTION_MODES}}
            self.state = self._settled = SettingValues(values, values)

    def take_reports(self) -> list[tuple[str, str]]:
        """Return the settings that drivers track and that have changed since the last call."""
        current = self.state.current
        reported, self._reported = self._reported, current
        if current is reported:
            return []
        return [(display_name(name), current[name]) for name in _REPORTED if reported.get(name) != current[name]]
