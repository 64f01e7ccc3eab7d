"""Maps the translator's types to PostgreSQL's and back."""

from __future__ import annotations

import re

from iotdb_cluster.common.postgres.types import COLUMN_TYPES, TYPES_BY_NAME, TYPES_BY_OID, PostgresType
from iotdb_cluster.table_sql.errors import shorten, unsupported
from iotdb_cluster.table_sql.expressions.types import (
    CHAR,
    INDEXED_ELEMENT,
    INT16,
    INTERVAL,
    JSON,
    JSONB,
    LOCAL_TIMESTAMP,
    MICRO_TIMESTAMP,
    NAME,
    NUMERIC,
    OBJECT_TYPES,
    OID,
    STRING,
    TEXT,
    TIME_OF_DAY,
    TIMESTAMP,
    VARCHAR,
    ArrayType,
    DecimalType,
    Type,
)
from iotdb_cluster.table_sql.expressions.values import SqlValue
from iotdb_cluster.tables.errors import semantic_error

_TYPES: dict[str, Type] = {
    **{entry.name: kind for kind, entry in COLUMN_TYPES.items()},
    "text": STRING,
    "int2": INT16,
    "oid": OID,
    **{kind.name.lower(): kind for kind in OBJECT_TYPES},
    "name": NAME,
    "char": CHAR,
    "varchar": VARCHAR,
    "json": JSON,
    "jsonb": JSONB,
    "numeric": NUMERIC,
    "interval": INTERVAL,
    "time": TIME_OF_DAY,
    "timestamp": LOCAL_TIMESTAMP,
    "timestamptz": MICRO_TIMESTAMP,
}
_OTHER_TYPES = re.compile("timetz|money|(var)?bit|xml|inet|cidr|macaddr8?|point|polygon|ts.*|reg.*|.*range")
_NAMES = {kind: name for name, kind in _TYPES.items()} | {
    TEXT: "text",
    None: "text",
    TIMESTAMP: "timestamptz",
    INDEXED_ELEMENT: "record",
}


def postgres_type(kind: Type) -> PostgresType:
    """Return the type that a client sees."""
    if isinstance(kind, ArrayType):
        return TYPES_BY_OID[postgres_type(kind.element).array_oid]
    return TYPES_BY_NAME["numeric" if isinstance(kind, DecimalType) else _NAMES[kind]]


def sql_name(value: SqlValue) -> str:
    """Return the name of a value's type, for messages."""
    return "unknown" if value.is_untyped or value.type is None else postgres_type(value.type).sql_name


def type_of_name(name: str) -> Type:
    """Return the type with a name such as int4 or text[]. Raises CallerError."""
    if name.endswith("[]"):
        return ArrayType(type_of_name(name[:-2]))
    if name not in _TYPES:
        if name in TYPES_BY_NAME or _OTHER_TYPES.fullmatch(name):
            raise unsupported(f"the type {name}")
        raise semantic_error(f'type "{shorten(name)}" does not exist or is not supported', "42704")
    return _TYPES[name]


def type_of_oid(oid: int) -> Type:
    """Return the declared type of a parameter, or None if it is to be inferred. Raises CallerError."""
    if oid in (0, TYPES_BY_NAME["unknown"].oid):
        return None
    if (entry := TYPES_BY_OID.get(oid)) is None:
        raise unsupported(f"a parameter of the type with OID {oid}")
    return ArrayType(type_of_oid(entry.element_oid)) if entry.element_oid else type_of_name(entry.name)
