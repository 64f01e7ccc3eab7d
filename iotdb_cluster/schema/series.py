"""The definition of a time series, its validation, and the changes that ALTER TIMESERIES makes to it."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Any, NoReturn, Self

from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.limits import TAG_BYTES_MAX
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.common.value_types import Compressor, DataType, Encoding
from iotdb_cluster.dialects import DEFAULT_DIALECT
from iotdb_cluster.schema.paths import split_device

HIDDEN_PREFIX = "$"  # prefix of the property keys that clients can neither set nor see
HIDDEN_TEMPLATE = "$template"  # the device template that the series comes from
HIDDEN_ALIGNED, HIDDEN_TYPE, HIDDEN_ENCODING, HIDDEN_COMPRESSOR = "$aligned", "$type", "$encoding", "$compressor"
DEFAULT_COMPRESSOR = Compressor.SNAPPY
_INTEGERS = frozenset({Encoding.PLAIN, Encoding.RLE, Encoding.TS_2DIFF, Encoding.GORILLA})
_FLOATS = _INTEGERS | {Encoding.GORILLA_V1}
_LEGAL_ENCODINGS: dict[DataType, frozenset[Encoding]] = {
    DataType.BOOLEAN: frozenset({Encoding.PLAIN, Encoding.RLE}),
    DataType.INT32: _INTEGERS,
    DataType.INT64: _INTEGERS,
    DataType.FLOAT: _FLOATS,
    DataType.DOUBLE: _FLOATS,
    DataType.TEXT: frozenset({Encoding.PLAIN}),
}
_ROUNDING = frozenset({Encoding.RLE, Encoding.TS_2DIFF})
_MAX_POINT_NUMBER = "max_point_number"


def is_legal_encoding(kind: DataType, encoding: Encoding) -> bool:
    """Return whether 0.12 supports this encoding for the type."""
    return encoding in _LEGAL_ENCODINGS[kind]


def check_type_and_encoding(kind: DataType, encoding: Encoding) -> None:
    """Check that the type supports the encoding, or raise CallerError (303)."""
    if not is_legal_encoding(kind, encoding):
        raise CallerError(Status.METADATA_ERROR, f"encoding {encoding.name} does not support {kind.name}")


def check_tags(tags: Mapping[str, str], attributes: Mapping[str, str]) -> None:
    """Check that no key is both a tag and an attribute, or raise CallerError (411)."""
    for key in tags:
        if key in attributes:
            message = f"Tag and attribute shouldn't have the same property key [{key}]"
            raise CallerError(Status.QUERY_PROCESS_ERROR, message)


@dataclass(frozen=True, slots=True)
class SeriesSpec:
    """The path and declaration of a series to be created. Property keys are in lower case."""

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
        """Return the spec of an automatically created series, with the default dialect's encoding and compressor."""
        return cls(path, kind, DEFAULT_DIALECT.default_encoding(kind), DEFAULT_DIALECT.default_compressor)

    @property
    def aligned(self) -> bool:
        """Whether the series belongs to an aligned device."""
        return self.properties.get(HIDDEN_ALIGNED) is not None

    @property
    def declared_type(self) -> str:
        """The name of the type that the client declared, which may differ from the stored type."""
        return self.properties.get(HIDDEN_TYPE, self.type.name)

    @property
    def declared_encoding(self) -> str:
        return self.properties.get(HIDDEN_ENCODING, self.encoding.name)

    @property
    def declared_compressor(self) -> str:
        return self.properties.get(HIDDEN_COMPRESSOR, self.compressor.name)

    @property
    def shown_properties(self) -> tuple[tuple[str, str], ...]:
        """The properties that the client declared, without the hidden ones."""
        return tuple([(key, value) for key, value in self.properties.items() if not key.startswith(HIDDEN_PREFIX)])

    @property
    def hidden(self) -> tuple[tuple[str, str], ...]:
        """The properties that clients do not see."""
        return tuple([(key, value) for key, value in self.properties.items() if key.startswith(HIDDEN_PREFIX)])

    def to_json(self) -> list[Any]:
        plain = [self.path, int(self.type), int(self.encoding), int(self.compressor)]
        if self.alias is None and not (self.tags or self.attributes or self.properties):
            return plain
        return [*plain, self.alias, dict(self.tags), dict(self.attributes), dict(self.properties)]

    @classmethod
    def from_json(cls, value: Any) -> Self:
        """Decode a series from its JSON form. Raises CorruptData if it is malformed."""
        if not isinstance(value, list) or len(value) not in (4, 8):
            raise CorruptData(f"a series cannot be read: {value!r}")
        return convert_json(dict(zip(_SPEC_FIELDS, value, strict=False)), cls)


_SPEC_FIELDS = tuple(spec_field.name for spec_field in fields(SeriesSpec))


@dataclass(frozen=True, slots=True)
class Series(SeriesSpec):
    """An existing series.

    `by_alias` is set if it was looked up by its alias, which results should then show. It is not serialized.
    """

    by_alias: bool = False

    @property
    def device(self) -> str:
        return split_device(self.path)[0]

    @property
    def measurement(self) -> str:
        return split_device(self.path)[1]

    def decimals(self, float_precision: int = 2) -> int | None:
        """Return the number of decimals to which the series' values are rounded on read, or None if they are exact."""
        if self.type not in (DataType.FLOAT, DataType.DOUBLE) or self.encoding not in _ROUNDING:
            return None
        declared = self.properties.get(_MAX_POINT_NUMBER)
        return float_precision if declared is None else int(declared)


def check_spec(spec: SeriesSpec) -> None:
    """Validate a new series' encoding, tag size and properties, or raise CallerError (303 or 318).

    `check_series_path` validates the path.
    """
    check_type_and_encoding(spec.type, spec.encoding)
    if spec.tags or spec.attributes:
        check_tag_bytes(spec.path, spec.tags, spec.attributes)
    if spec.properties:
        _check_properties(spec.path, spec.properties)


def check_tag_bytes(path: str, tags: Mapping[str, str], attributes: Mapping[str, str]) -> None:
    """Check that a series' tags and attributes are within the size limit, or raise CallerError (303)."""
    size = sum(len(part.encode()) for items in (tags, attributes) for pair in items.items() for part in pair)
    if size > TAG_BYTES_MAX and not is_table_path(path):  # tables have their own limit
        message = f"the tags and attributes of TimeSeries [{path}] take {size} bytes, the limit is {TAG_BYTES_MAX}"
        raise _metadata_error(message)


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
class SeriesChange:
    """The change that an ALTER TIMESERIES statement makes. Each form of the statement has a constructor."""

    action: str
    keys: tuple[str, ...] = ()  # rename: (from, to); drop: the keys
    values: Mapping[str, str] = field(default_factory=dict)  # set: the new values
    tags: Mapping[str, str] = field(default_factory=dict)
    attributes: Mapping[str, str] = field(default_factory=dict)
    alias: str | None = None

    @classmethod
    def rename(cls, key: str, to: str) -> SeriesChange:
        return cls("rename", keys=(key, to))

    @classmethod
    def set(cls, values: Mapping[str, str]) -> SeriesChange:
        return cls("set", values=values)

    @classmethod
    def drop(cls, *keys: str) -> SeriesChange:
        return cls("drop", keys=keys)

    @classmethod
    def add_tags(cls, tags: Mapping[str, str]) -> SeriesChange:
        return cls("add_tags", tags=tags)

    @classmethod
    def add_attributes(cls, attributes: Mapping[str, str]) -> SeriesChange:
        return cls("add_attributes", attributes=attributes)

    @classmethod
    def upsert(
        cls,
        alias: str | None = None,
        tags: Mapping[str, str] | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> SeriesChange:
        return cls("upsert", tags=tags or {}, attributes=attributes or {}, alias=alias)

    def __post_init__(self) -> None:
        """Reject an unknown action, or a rename without exactly two keys, with ValueError."""
        if self.action not in _ACTIONS or (self.action == "rename" and len(self.keys) != 2):
            raise ValueError(f"{self.action!r} of {self.keys!r} is not a valid series change")

    def apply(
        self, path: str, tags: Mapping[str, str], attributes: Mapping[str, str]
    ) -> tuple[dict[str, str], dict[str, str]]:
        """Apply the change to a series' tags and attributes, and return the new ones.

        Raises CallerError (303) with Apache IoTDB's messages. `SchemaTree.alter` changes the alias.
        """
        new_tags, new_attributes = dict(tags), dict(attributes)
        if self.action in ("rename", "set") and not tags and not attributes:
            raise _metadata_error(f"TimeSeries [{path}] does not have any tag/attribute.")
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
                    raise _metadata_error(f"TimeSeries [{path}] already has the tag [{key}].")
                if key in attributes:
                    raise _metadata_error(f"TimeSeries [{path}] already has the attribute [{key}].")
            new_tags.update(self.tags)
            new_attributes.update(self.attributes)
        else:
            check_tags(self.tags, self.attributes)
            for key in self.tags:
                if key in attributes:
                    raise _metadata_error(f"TimeSeries [{path}] already has the attribute [{key}].")
            for key in self.attributes:
                if key in tags:
                    raise _metadata_error(f"TimeSeries [{path}] already has the tag [{key}].")
            new_tags.update(self.tags)
            new_attributes.update(self.attributes)
        check_tag_bytes(path, new_tags, new_attributes)
        return new_tags, new_attributes

    def _rename(self, path: str, tags: dict[str, str], attributes: dict[str, str]) -> None:
        key, to = self.keys
        if to in tags or to in attributes:
            raise _metadata_error(f"TimeSeries [{path}] already has a tag/attribute named [{to}].")
        holder = tags if key in tags else attributes
        if key not in holder:
            raise _metadata_error(f"TimeSeries [{path}] does not have tag/attribute [{key}].")
        holder[to] = holder.pop(key)

    def _set(self, path: str, tags: dict[str, str], attributes: dict[str, str]) -> None:
        for key, value in self.values.items():
            holder = tags if key in tags else attributes
            if key not in holder:
                raise _metadata_error(f"TimeSeries [{path}] does not have tag/attribute [{key}].")
            holder[key] = value


def _metadata_error(text: str) -> CallerError:
    return CallerError(Status.METADATA_ERROR, text)
