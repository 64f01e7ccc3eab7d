"""Parses the paths and measurement names of requests that are not SQL: typed calls, REST bodies and MQTT messages.

The result is the internal form that the SQL parsers produce (see `names`), so a name means the same series on every
interface.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, auto

from iotdb_cluster.common.blocks import Shape, shape_of
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.sql.names import first_duplicate, needs_backquotes, node_of
from iotdb_cluster.sql.times import semantic_error

SHAPES_CACHED_MAX = 65_536
_BACKQUOTED = r"`(?:``|[^`])+`"
_NODE = re.compile(rf'{_BACKQUOTED}|"(?:[^"\\]|\\.)*"|[^.`]+', re.DOTALL)
_PATH = re.compile(rf"(?:{_NODE.pattern})(?:\.(?:{_NODE.pattern}))*", re.DOTALL)
_is_backquoted = re.compile(_BACKQUOTED).fullmatch


class NameQuoting(Enum):
    """How a request spells measurement names."""

    REQUIRED = auto()  # as in current SQL: a name with special characters must be in backquotes
    OPTIONAL = auto()  # backquotes are removed; any other name is taken literally
    LEGACY = auto()  # as OPTIONAL, but `a.b` keeps its backquotes: clients before 1.0 have stored series of that name


def parse_path(text: str) -> str:
    """Return a path or pattern in internal form. Raises CallerError if its backquotes do not enclose whole nodes."""
    if "`" not in text:
        return text
    if not _PATH.fullmatch(text):
        raise CallerError(Status.PATH_ILLEGAL, f"{text} is not a legal path")
    return ".".join(map(node_of, _NODE.findall(text)))


def guess_quoting(device: str) -> NameQuoting:
    """Guess how a pre-1.0 client quotes a device's measurements, by whether the device's path has backquotes."""
    quotes = "`" in device and any(node.startswith("`") for node in _NODE.findall(device))
    return NameQuoting.OPTIONAL if quotes else NameQuoting.LEGACY


def parse_series_path(text: str, dialect: Dialect) -> str:
    """Convert a series path to internal form, parsing its measurement as an insert from the same client would."""
    path = parse_path(text)
    if dialect.backquoted_names or not text.endswith("`"):
        return path
    name = _NODE.findall(text)[-1]
    device = text[: -len(name)]
    return parse_path(device[:-1]) + device[-1:] + _parse_measurement(name, guess_quoting(device))


def parse_measurements(names: Iterable[str], quoting: NameQuoting) -> tuple[str, ...]:
    """Convert measurement names to internal path nodes. Raises CallerError only if quoting is REQUIRED."""
    return tuple([_parse_measurement(name, quoting) for name in names])


def _parse_measurement(name: str, quoting: NameQuoting) -> str:
    if quoting is NameQuoting.REQUIRED and name[:1] == name[-1:] == '"':
        name = name[1:-1]
    if _is_backquoted(name) and not (quoting is NameQuoting.LEGACY and "." in name and '"' not in name):
        return node_of(name)
    if quoting is NameQuoting.REQUIRED and needs_backquotes(name):
        raise CallerError(Status.PATH_ILLEGAL, f"{name} is not a legal path: put the name in back quotes")
    return f'"{name}"' if "." in name and '"' not in name else name


@cached("measurement_names", SHAPES_CACHED_MAX)
def parse_shape(shape: Shape, quoting: NameQuoting) -> Shape:
    """Return the shape with its names in internal form. If quoting is REQUIRED, a duplicate name is an error."""
    names = parse_measurements(shape.measurements, quoting)
    if quoting is NameQuoting.REQUIRED and len(set(names)) < len(names):
        raise semantic_error(f"Insertion contains duplicated measurement: {first_duplicate(names)}")
    return shape if names == shape.measurements else shape_of(names, shape.types, shape.declared)
