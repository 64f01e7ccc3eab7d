"""A timeseries as a value: what is declared of it, which declarations are legal, how it is changed."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, NoReturn, Self

from iotdb_cluster.common.columns import Compressor, DataType, Encoding
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import TAG_BYTES_MAX
from iotdb_cluster.common.packing import typed
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.dialects import DEFAULT_DIALECT
from iotdb_cluster.schema.paths import split_device

HIDDEN = "$"  # begins the keys of properties that clients neither set nor see: `declaration` says which
HIDDEN_TEMPLATE = "$template"  # the device template that it comes from
HIDDEN_ALIGNED, HIDDEN_TYPE, HIDDEN_ENCODING, HIDDEN_COMPRESSOR = "$aligned", "$type", "$encoding", "$compressor"
DEFAULT_COMPRESSOR = Compressor.SNAPPY
_INTEGERS = frozenset({Encoding.PLAIN, Encoding.RLE, Encoding.TS_2DIFF, Encoding.GORILLA})
_FLOATS = _INTEGERS | {Encoding.GORILLA_V1}
_LEGAL: dict[DataType, frozenset[Encoding]] = {
    DataType.BOOLEAN: frozenset({Encoding.PLAIN, Encoding.RLE}),
    DataType.INT32: _INTEGERS,
    DataType.INT64: _INTEGERS,
    DataType.FLOAT: _FLOATS,
    DataType.DOUBLE: _FLOATS,
    DataType.TEXT: frozenset({Encoding.PLAIN}),
}
_ROUNDING = frozenset({Encoding.RLE, Encoding.TS_2DIFF})
_MAX_POINT_NUMBER = "max_point_number"


def is_legal(kind: DataType, encoding: Encoding) -> bool:
    """Whether release 0.12 encodes the type so."""
    return encoding in _LEGAL[kind]


def check_type_and_encoding(kind: DataType, encoding: Encoding) -> None:
    """303 "encoding <E> does not support <T>" where the pair is illegal."""
    if not is_legal(kind, encoding):
        raise CallerError(Status.METADATA_ERROR, f"encoding {encoding.name} does not support {kind.name}")


def check_tags(tags: Mapping[str, str], attributes: Mapping[str, str]) -> None:
    """411 where a key is in both."""
    for key in tags:
        if key in attributes:
            raise CallerError(
                Status.QUERY_PROCESS_ERROR, f"Tag and attribute shouldn't have the same property key [{key}]"
            )


@dataclass(frozen=True, slots=True)
class SeriesSpec:
    """A series to be created: its full path and all that is declared of it. Property keys are in lower case."""

    path: str
    type: DataType
    encoding: Encoding
    compressor: Compressor = DEFAULT_COMPRESSOR
    alias: str | None = None
    tags: Mapping[str, str] = field(default_factory=dict)
    attributes: Mapping[str, str] = field(default_factory=dict)
    properties: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def default(cls, path: str, kind: DataType) -> SeriesSpec:
        """As automatic creation for a client of the default dialect declares it."""
        return cls(path, kind, DEFAULT_DIALECT.default_encoding(kind), DEFAULT_DIALECT.default_compressor)

    @property
    def aligned(self) -> bool:
        """Whether the device is one of aligned series."""
        return self.properties.get(HIDDEN_ALIGNED) is not None

    @property
    def declared_type(self) -> str:
        """The type by the name that the client declared, which earlier releases may not know."""
        return self.properties.get(HIDDEN_TYPE, self.type.name)

    @property
    def declared_encoding(self) -> str:
        return self.properties.get(HIDDEN_ENCODING, self.encoding.name)

    @property
    def declared_compressor(self) -> str:
        return self.properties.get(HIDDEN_COMPRESSOR, self.compressor.name)

    @property
    def shown_properties(self) -> tuple[tuple[str, str], ...]:
        """The properties that clients have declared as such."""
        return tuple([(key, value) for key, value in self.properties.items() if not key.startswith(HIDDEN)])

    @property
    def hidden(self) -> tuple[tuple[str, str], ...]:
        """The properties that clients do not see."""
        return tuple([(key, value) for key, value in self.properties.items() if key.startswith(HIDDEN)])

    def to_json(self) -> list[Any]:
        plain = [self.path, int(self.type), int(self.encoding), int(self.compressor)]
        if self.alias is None and not (self.tags or self.attributes or self.properties):
            return plain
        return [*plain, self.alias, dict(self.tags), dict(self.attributes), dict(self.properties)]

    @classmethod
    def from_json(cls, value: Any) -> Self:
        """CorruptData where it is none."""
        if not isinstance(value, list) or len(value) not in (4, 8):
            raise CorruptData(f"a series cannot be read: {value!r}")
        return typed(dict(zip(_DECLARED, value, strict=False)), cls)


_DECLARED = tuple(one.name for one in fields(SeriesSpec))


@dataclass(frozen=True, slots=True)
class Series(SeriesSpec):
    """A series that exists. `by_alias`: it was asked for by its alias, and results should show that; JSON does not."""

    by_alias: bool = False

    @property
    def device(self) -> str:
        return split_device(self.path)[0]

    @property
    def measurement(self) -> str:
        return split_device(self.path)[1]

    def decimals(self, float_precision: int = 2) -> int | None:
        """To how many decimals its values are rounded when they are read; None: they are exact."""
        if self.type not in (DataType.FLOAT, DataType.DOUBLE) or self.encoding not in _ROUNDING:
            return None
        declared = self.properties.get(_MAX_POINT_NUMBER)
        return float_precision if declared is None else int(declared)


def check_spec(spec: SeriesSpec) -> None:
    """What can be said of a spec without the tree: 303, 318, 411 (its path is checked by `check_series_path`)."""
    check_type_and_encoding(spec.type, spec.encoding)
    if spec.tags or spec.attributes:
        check_tag_bytes(spec.path, spec.tags, spec.attributes)
    if spec.properties:
        _check_properties(spec.path, spec.properties)


def check_tag_bytes(path: str, tags: Mapping[str, str], attributes: Mapping[str, str]) -> None:
    """303 where they take too much room."""
    taken = sum(len(part.encode()) for items in (tags, attributes) for pair in items.items() for part in pair)
    if taken > TAG_BYTES_MAX and not is_table_path(path):  # tables have their own limit
        raise CallerError(
            Status.METADATA_ERROR,
            f"the tags and attributes of TimeSeries [{path}] take {taken} bytes, the limit is {TAG_BYTES_MAX}",
        )


def _check_properties(path: str, properties: Mapping[str, str]) -> None:
    def refuse(reason: str) -> NoReturn:
        raise CallerError(Status.ILLEGAL_PARAMETER, f"{reason}. Failed to create timeseries for path {path}")

    declared = properties.get(_MAX_POINT_NUMBER)
    if declared is not None and not re.fullmatch(r"[0-9]{1,2}", declared):
        refuse("MAX_POINT_NUMBER should be an integer of at most two digits")
    if properties.get("loss", "").lower() != "sdt":
        return
    if "compdev" not in properties:
        refuse("SDT compression deviation is required")
    try:
        deviation = float(properties["compdev"])
    except ValueError:
        refuse("SDT compression deviation formatting error")
    if not deviation >= 0:
        refuse("SDT compression deviation cannot be negative")
    bounds = []
    for key, default in (("compmintime", 0), ("compmaxtime", (1 << 63) - 1)):
        try:
            bounds.append(int(properties.get(key, str(default))))
        except ValueError:
            refuse(f"SDT compression {key} formatting error")
        if bounds[-1] < 0:
            refuse(f"SDT compression {key} cannot be negative")
    if bounds[0] >= bounds[1]:
        refuse("SDT compression maximum time needs to be greater than compression minimum time")


_ACTIONS = ("rename", "set", "drop", "add_tags", "add_attributes", "upsert")


@dataclass(frozen=True, slots=True)
class Alter:
    """ALTER TIMESERIES; made by the methods below, each of them one form of the statement, its `action`."""

    action: str
    keys: tuple[str, ...] = ()  # rename: (from, to); drop: the keys
    values: Mapping[str, str] = field(default_factory=dict)  # set
    tags: Mapping[str, str] = field(default_factory=dict)
    attributes: Mapping[str, str] = field(default_factory=dict)
    alias: str | None = None

    @classmethod
    def rename(cls, key: str, to: str) -> Alter:
        return cls("rename", keys=(key, to))

    @classmethod
    def set(cls, values: Mapping[str, str]) -> Alter:
        return cls("set", values=values)

    @classmethod
    def drop(cls, *keys: str) -> Alter:
        return cls("drop", keys=keys)

    @classmethod
    def add_tags(cls, tags: Mapping[str, str]) -> Alter:
        return cls("add_tags", tags=tags)

    @classmethod
    def add_attributes(cls, attributes: Mapping[str, str]) -> Alter:
        return cls("add_attributes", attributes=attributes)

    @classmethod
    def upsert(
        cls,
        alias: str | None = None,
        tags: Mapping[str, str] | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> Alter:
        return cls("upsert", tags=tags or {}, attributes=attributes or {}, alias=alias)

    def __post_init__(self) -> None:
        """ValueError for what none of these methods makes."""
        if self.action not in _ACTIONS or (self.action == "rename" and len(self.keys) != 2):
            raise ValueError(f"{self.action!r} of {self.keys!r} is not a valid series change")

    def apply(
        self, path: str, tags: Mapping[str, str], attributes: Mapping[str, str]
    ) -> tuple[dict[str, str], dict[str, str]]:
        """The series' new (tags, attributes); 303 with the original's texts. The alias is the tree's affair."""
        new_tags, new_attributes = dict(tags), dict(attributes)
        if self.action in ("rename", "set") and not tags and not attributes:
            raise _refused(f"TimeSeries [{path}] does not have any tag/attribute.")
        if self.action == "rename":
            self._rename(path, new_tags, new_attributes)
        elif self.action == "set":
            self._set(path, new_tags, new_attributes)
        elif self.action == "drop":
            for key in self.keys:
                new_tags.pop(key, None)
                new_attributes.pop(key, None)
        elif self.action in ("add_tags", "add_attributes"):
            for key in (*self.tags, *self.attributes):
                if key in tags:
                    raise _refused(f"TimeSeries [{path}] already has the tag [{key}].")
                if key in attributes:
                    raise _refused(f"TimeSeries [{path}] already has the attribute [{key}].")
            new_tags.update(self.tags)
            new_attributes.update(self.attributes)
        else:
            check_tags(self.tags, self.attributes)
            for key in self.tags:
                if key in attributes:
                    raise _refused(f"TimeSeries [{path}] already has the attribute [{key}].")
            for key in self.attributes:
                if key in tags:
                    raise _refused(f"TimeSeries [{path}] already has the tag [{key}].")
            new_tags.update(self.tags)
            new_attributes.update(self.attributes)
        check_tag_bytes(path, new_tags, new_attributes)
        return new_tags, new_attributes

    def _rename(self, path: str, tags: dict[str, str], attributes: dict[str, str]) -> None:
        key, to = self.keys
        if to in tags or to in attributes:
            raise _refused(f"TimeSeries [{path}] already has a tag/attribute named [{to}].")
        holder = tags if key in tags else attributes
        if key not in holder:
            raise _refused(f"TimeSeries [{path}] does not have tag/attribute [{key}].")
        holder[to] = holder.pop(key)

    def _set(self, path: str, tags: dict[str, str], attributes: dict[str, str]) -> None:
        for key, value in self.values.items():
            holder = tags if key in tags else attributes
            if key not in holder:
                raise _refused(f"TimeSeries [{path}] does not have tag/attribute [{key}].")
            holder[key] = value


def _refused(text: str) -> CallerError:
    return CallerError(Status.METADATA_ERROR, text)
