"""Parses property files and the command line into `Settings`, with a notice for each line that has no effect."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields
from typing import Any

from iotdb_cluster.auth import NAME_CHARS_MIN
from iotdb_cluster.auth.passwords import PASSWORD_CHARS_MAX, PASSWORD_CHARS_MIN
from iotdb_cluster.cluster.config.keys import CLUSTER_FILE, ENGINE_FILE, KEYS, ConfigKey
from iotdb_cluster.cluster.config.settings import AUTO_PROCESSES, Settings, parse_seed
from iotdb_cluster.cluster.config.unknown_keys import describe_unknown_key
from iotdb_cluster.common.addresses import format_host_ports, normalize_host, parse_host_ports
from iotdb_cluster.common.limits import MIB, PROCESSES_MAX
from iotdb_cluster.common.shard_keys import BUCKETS_MAX
from iotdb_cluster.common.text_files import UndecodableText, decode_text
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.meta import NodeAddress
from iotdb_cluster.rpc.zones import canonical_zone
from iotdb_cluster.schema.inference import InferenceRules

SEGMENT_BYTES_MIN = 16 * MIB  # a segment must hold one Raft Ready, which can have several entries of 4 MiB
_PATHS = {"log_directory", "system_directory", "data_directories"}
_FILES = {
    "admin_password_file",
    "cluster_secret_file",
    *(f"internal_tls_{part}" for part in ("certificate", "key", "ca")),
    *(f"rpc_tls_{part}" for part in ("certificate", "key")),
}
_OPTIONAL = {"internal_security_optional", "rpc_tls_optional"}
# These kinds of keys cannot name a port, an address or a directory, which two nodes must not share.
_BEHAVIOR_KINDS = {
    *("bool", "positive", "count", "megabytes", "proportion", "segment", "text"),
    *("consistency", "dialect", "shards", "device_removal", "time_zone"),
}
_NOT_INHERITED = {"admin_password", "influx_enabled", "mqtt_enabled", "postgres_enabled"}
SEGMENT_BYTES_MAX = 256 * MIB
_LABEL = re.compile(r"[A-Za-z0-9._:-]{0,253}")  # any host name or IP address fits
_LINE_END = re.compile(r"\r\n|\r|\n")  # str.splitlines also splits at characters that a comment may contain


class BadConfiguration(Exception):
    """The error for an invalid configuration. Its message names the key, value, file and line; the exit code is 1."""


@dataclass(frozen=True, slots=True)
class PropertyFile:
    """The text of a property file and its path."""

    name: str  # CLUSTER_FILE or ENGINE_FILE
    path: str
    text: str

    @classmethod
    def decode(cls, name: str, path: str, data: bytes) -> PropertyFile:
        """Decode a file in UTF-8. Raises BadConfiguration."""
        try:
            return cls(name, path, decode_text(data).replace("\n\ufeff", "\n"))  # files with marks may have been joined
        except UndecodableText as error:
            raise BadConfiguration(f"{path}, {error}; save it as UTF-8") from None


@dataclass(frozen=True, slots=True)
class LoadedSettings:
    """The loaded settings, with a log message for each key that is ignored or unknown."""

    settings: Settings
    notices: tuple[str, ...]


@dataclass(slots=True)
class _RawValue:
    text: str
    location: str


@dataclass(slots=True)
class _Reader:
    """Collects the unparsed values by key name, and parses them on demand."""

    values: dict[str, _RawValue] = field(default_factory=dict)
    notices: list[str] = field(default_factory=list)

    def get(self, setting: str, default: Any) -> Any:
        """Return the value of a setting from its honoured key, else from a renamed key, else `default`."""
        for fate in ("honoured", "renamed"):
            for keys in KEYS.values():
                for key in keys:
                    if key.setting == setting and key.support == fate and key.name in self.values:
                        return self.parse(key)
        return default

    def parse(self, key: ConfigKey) -> Any:
        value = self.values[key.name]
        try:
            return _PARSERS[key.kind](value.text)
        except ValueError as error:
            raise BadConfiguration(f"{value.location}: {key.name}={value.text}: {error}") from None


def parse_properties(text: str) -> list[tuple[int, str, str]]:
    """Return the line number, key and value of each assignment in a property file.

    `#` and `!` begin a comment, a backslash escapes or continues the line, surrounding blanks are dropped.
    """
    assignments = []
    lines = _LINE_END.split(text)
    index = 0
    while index < len(lines):
        number = index + 1
        line = lines[index].strip()
        index += 1
        if line.startswith(("#", "!")):  # a comment never continues, even if it ends like C:\data\
            continue
        while (len(line) - len(line.rstrip("\\"))) % 2 and index < len(lines):  # ends with an unescaped backslash
            line = line[:-1] + lines[index].strip()
            index += 1
        if not line:
            continue
        key, equals, value = line.partition("=")
        if not equals:
            key, _, value = line.partition(":")
        assignments.append((number, key.strip(), _unescape(value.strip())))
    return assignments


def _unescape(text: str) -> str:
    pieces = text.split("\\\\")
    return "\\".join(piece.replace("\\", "") for piece in pieces)


def shared_keys(files: list[PropertyFile], home: str) -> dict[str, str]:
    """Return the configured values that another node of this cluster on the same machine must share, by key name.

    These are the keys that must be equal on all nodes, the security settings, and the host and zone. Relative paths are
    resolved against `home`.
    """
    shared: dict[str, str] = {}
    for file in files:
        for _, name, value in parse_properties(file.text):
            for key in KEYS.get(name, [])[:1]:
                if key.kind == "file" and value:
                    shared[name] = posixpath.join(home, value)
                elif key.common or key.setting in _OPTIONAL or key.kind == "label":
                    shared[name] = value
    return shared


def behavior_keys(file: PropertyFile) -> dict[str, str]:
    """Return the limits, timeouts and switches in a file that a new node on the same machine should also have.

    Budgets of memory are left out, because they follow from the new node's share of the machine.
    """
    return {
        name: value
        for _, name, value in parse_properties(file.text)
        for key in KEYS.get(name, [])[:1]
        if key.kind in _BEHAVIOR_KINDS and key.setting not in _NOT_INHERITED and not name.endswith("memory_mb")
    }


def load(files: list[PropertyFile], overrides: Mapping[str, str], home: str) -> LoadedSettings:
    """Build the settings from the property files and the command line (`overrides`, by key name), which wins.

    `home` is the parent of `data/` and the base of relative paths. Raises BadConfiguration.
    """
    reader = _Reader()
    for file in files:
        for number, name, value in parse_properties(file.text):
            _add_assignment(reader, file, number, name, value)
    for name, value in overrides.items():
        reader.values[name] = _RawValue(value, "command line")
    return LoadedSettings(_build_settings(reader, home), tuple(reader.notices))


def _add_assignment(reader: _Reader, file: PropertyFile, number: int, name: str, value: str) -> None:
    """Record one assignment, or a notice if its key is unknown or ignored. Raise for a refused key or value."""
    location = f"{file.path}:{number}"
    keys = [key for key in KEYS.get(name, []) if key.file == file.name] or KEYS.get(name, [])
    if not keys:
        message, refusal = describe_unknown_key(name, value)
        if refusal is not None:
            raise BadConfiguration(f"{location}: {message} ({refusal}: correct or remove the line)")
        reader.notices.append(f"{location}: {message}")
        return
    key = keys[0]
    if key.support == "refused":
        only_allowed = key.refused_value[1:] if key.refused_value.startswith("!") else None
        is_refused = (
            value.lower() != only_allowed.lower() if only_allowed is not None else value.lower() == key.refused_value
        )
        if is_refused:
            raise BadConfiguration(f"{location}: {name}={value} is not supported: {key.description}")
    elif key.support == "accepted":
        reader.notices.append(f"{location}: {name} has no effect: {key.description}")
    elif value or key.kind == "text":
        reader.values[name] = _RawValue(value, location)


def _build_settings(reader: _Reader, home: str) -> Settings:
    get = reader.get

    def absolute(path: str) -> str:
        return path if path.startswith("/") else f"{home}/{path}"

    host = str(get("host", "127.0.0.1"))
    address = NodeAddress(host, get("meta_port", 9003), get("data_port", 40010), get("client_port", 55560))
    directory = f"{home}/data"
    defaults = Settings(address, (), directory)
    seeds = get("seeds", DEFAULT_SEEDS)
    special = {"address", "seeds", "directory", "client_listen_host", "inference"} | _PATHS | _FILES
    simple = {
        item.name: get(item.name, getattr(defaults, item.name)) for item in fields(Settings) if item.name not in special
    }
    inference = InferenceRules(
        **{
            name: get(f"infer_{name}", getattr(defaults.inference, name))
            for name in defaults.inference.__dataclass_fields__
        }
    )
    paths: dict[str, Any] = {}
    if "wal_dir" in reader.values:
        paths["log_directory"] = absolute(get("log_directory", ""))
    if "system_dir" in reader.values:
        paths["system_directory"] = absolute(get("system_directory", ""))
    if "data_dirs" in reader.values:
        paths["data_directories"] = tuple(absolute(path) for path in get("data_directories", ()))
    paths.update({name: absolute(path) for name in _FILES if (path := get(name, ""))})
    listen = get("client_listen_host", "")
    return Settings(address, seeds, directory, client_listen_host=listen, inference=inference, **simple, **paths)


# --- value parsers: each raises a ValueError that describes the expected form -----------------------------------------


def _integer_parser(low: int, high: int, expected: str) -> Callable[[str], int]:
    def read(text: str) -> int:
        with suppress(ValueError):
            if low <= int(text) <= high:
                return int(text)
        raise ValueError(f"expected {expected}")

    return read


def _parse_proportion(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = -1.0
    if not 0 <= number <= 1:
        raise ValueError("expected a number from 0 to 1")
    return number


def _parse_bool(text: str) -> bool:
    if text.lower() not in ("true", "false"):
        raise ValueError("expected true or false")
    return text.lower() == "true"


def _choice_parser(*names: str) -> Callable[[str], str]:
    def read(text: str) -> str:
        if text.lower() not in names:
            raise ValueError(f"expected one of {', '.join(names)}")
        return text.lower()

    return read


def _parse_type(text: str) -> DataType:
    if text.upper() not in DataType.__members__:
        raise ValueError(f"expected one of {', '.join(DataType.__members__)}")
    return DataType[text.upper()]


def _parse_user(text: str) -> str:
    if len(text) < NAME_CHARS_MIN or any(letter.isspace() for letter in text):
        raise ValueError(f"expected a name of at least {NAME_CHARS_MIN} characters without spaces")
    return text


def parse_password(content: bytes) -> str:
    """Decode the administrator's first password. The error does not quote it."""
    with suppress(UnicodeDecodeError):
        password = content.decode()
        if PASSWORD_CHARS_MIN <= len(password) <= PASSWORD_CHARS_MAX and password.isprintable():
            return password
    raise ValueError(f"expected one line of {PASSWORD_CHARS_MIN} to {PASSWORD_CHARS_MAX} characters in UTF-8")


def _parse_label(text: str) -> str:
    if not _LABEL.fullmatch(text):
        raise ValueError("expected a name of at most 253 ASCII letters, digits and the characters . _ - :")
    return text


def _parse_time_zone(text: str) -> str:
    try:
        return text and canonical_zone(text)
    except ValueError:
        raise ValueError("expected a region such as Europe/Berlin, or an offset such as +05:30") from None


def _parse_seeds(text: str) -> tuple[NodeAddress, ...]:
    seeds = tuple(parse_seed(item) for item in text.split(",") if item.strip())
    if not seeds:
        raise ValueError("expected at least one node")
    names = [seed.name for seed in seeds]
    if len(set(names)) != len(names):
        raise ValueError("a node is listed twice")
    return seeds


def _parse_address_map(text: str) -> dict[str, tuple[str, int]]:
    mapping = {}
    for pair in filter(None, map(str.strip, text.split(","))):
        internal, _, external = pair.partition("=")
        try:
            (internal_host, (port,)), (external_host, (external_port,)) = (
                parse_host_ports(internal),
                parse_host_ports(external),
            )
        except ValueError:
            raise ValueError("expected pairs such as node1:6667=db1.example.com:16667 or [::1]:6667=...") from None
        mapping[format_host_ports(internal_host, port)] = (external_host, external_port)
    return mapping


_POSITIVE = _integer_parser(1, (1 << 63) - 1, "a positive integer")
_PROCESSES = _integer_parser(1, PROCESSES_MAX, f"auto or a number from 1 to {PROCESSES_MAX}")
_PARSERS: dict[str, Callable[[str], Any]] = {
    "text": str,
    "bool": _parse_bool,
    "port": _integer_parser(1, 65_535, "a port from 1 to 65535"),
    "positive": _POSITIVE,
    "count": _integer_parser(0, (1 << 63) - 1, "a non-negative integer"),
    "shards": _integer_parser(0, BUCKETS_MAX, f"an integer from 0 to {BUCKETS_MAX}"),
    "seconds": lambda text: _POSITIVE(text) * 1000,
    "megabytes": lambda text: _POSITIVE(text) * MIB,
    "megabytes_or_zero": lambda text: 0 if text == "0" else _POSITIVE(text) * MIB,
    "proportion": _parse_proportion,
    "processes": lambda text: AUTO_PROCESSES if text.lower() == "auto" else _PROCESSES(text),
    "segment": lambda text: min(max(_POSITIVE(text), SEGMENT_BYTES_MIN), SEGMENT_BYTES_MAX),
    "device_removal": _choice_parser("none", "tags_only", "all"),
    "consistency": _choice_parser("strong", "mid", "weak"),
    "dialect": _choice_parser("0.12", "0.13", "1.0"),
    "precision": _choice_parser("ms", "us", "ns"),
    "slot_strategy": _choice_parser("hash", "round_robin"),
    "type": _parse_type,
    "seeds": _parse_seeds,
    "addresses": _parse_address_map,
    "user": _parse_user,
    "time_zone": _parse_time_zone,
    "label": _parse_label,
    "host": normalize_host,
    "listen": lambda text: "" if normalize_host(text) in ("0.0.0.0", "::") else normalize_host(text),
    "directory": str,
    "file": str,
    "directories": lambda text: tuple(item.strip() for item in text.split(",") if item.strip()),
}
FILES = (CLUSTER_FILE, ENGINE_FILE)
DEFAULT_SEEDS = _parse_seeds(KEYS["seed_nodes"][0].default)
