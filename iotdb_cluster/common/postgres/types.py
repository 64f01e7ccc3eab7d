"""The built-in types of PostgreSQL that the PostgreSQL port reports. Their OIDs are the same in every server."""

from __future__ import annotations

from typing import NamedTuple

from iotdb_cluster.common.value_types import ClientType


class PostgresType(NamedTuple):
    """A row of pg_type. `sql_name` is the result of format_type, and a negative `size` means a variable length."""

    oid: int
    name: str
    sql_name: str
    size: int
    category: str
    array_oid: int = 0
    element_oid: int = 0


_BASE_TYPES = (
    PostgresType(16, "bool", "boolean", 1, "B", 1000),
    PostgresType(17, "bytea", "bytea", -1, "U", 1001),
    PostgresType(18, "char", '"char"', 1, "Z", 1002),
    PostgresType(19, "name", "name", 64, "S", 1003),
    PostgresType(20, "int8", "bigint", 8, "N", 1016),
    PostgresType(21, "int2", "smallint", 2, "N", 1005),
    PostgresType(23, "int4", "integer", 4, "N", 1007),
    PostgresType(24, "regproc", "regproc", 4, "N", 1008),
    PostgresType(25, "text", "text", -1, "S", 1009),
    PostgresType(26, "oid", "oid", 4, "N", 1028),
    PostgresType(114, "json", "json", -1, "U", 199),
    PostgresType(700, "float4", "real", 4, "N", 1021),
    PostgresType(701, "float8", "double precision", 8, "N", 1022),
    PostgresType(705, "unknown", "unknown", -2, "X"),
    PostgresType(1042, "bpchar", "character", -1, "S", 1014),
    PostgresType(1043, "varchar", "character varying", -1, "S", 1015),
    PostgresType(1082, "date", "date", 4, "D", 1182),
    PostgresType(1083, "time", "time without time zone", 8, "D", 1183),
    PostgresType(1114, "timestamp", "timestamp without time zone", 8, "D", 1115),
    PostgresType(1184, "timestamptz", "timestamp with time zone", 8, "D", 1185),
    PostgresType(1186, "interval", "interval", 16, "T", 1187),
    PostgresType(1700, "numeric", "numeric", -1, "N", 1231),
    PostgresType(2202, "regprocedure", "regprocedure", 4, "N", 2207),
    PostgresType(2204, "regoperator", "regoperator", 4, "N", 2209),
    PostgresType(2205, "regclass", "regclass", 4, "N", 2210),
    PostgresType(2206, "regtype", "regtype", 4, "N", 2211),
    PostgresType(2249, "record", "record", -1, "P", 2287),
    PostgresType(2278, "void", "void", 4, "P"),
    PostgresType(2279, "trigger", "trigger", 4, "P"),
    PostgresType(2950, "uuid", "uuid", 16, "U", 2951),
    PostgresType(3802, "jsonb", "jsonb", -1, "U", 3807),
    PostgresType(4089, "regnamespace", "regnamespace", 4, "N", 4090),
    PostgresType(4096, "regrole", "regrole", 4, "N", 4097),
)
_ARRAY_TYPES = tuple(
    PostgresType(base.array_oid, f"_{base.name}", f"{base.sql_name}[]", -1, "A", element_oid=base.oid)
    for base in _BASE_TYPES
    if base.array_oid
)

TYPES_BY_OID = {entry.oid: entry for entry in sorted((*_BASE_TYPES, *_ARRAY_TYPES))}
TYPES_BY_NAME = {entry.name: entry for entry in TYPES_BY_OID.values()}
COLUMN_TYPES = {
    ClientType.BOOLEAN: TYPES_BY_NAME["bool"],
    ClientType.INT32: TYPES_BY_NAME["int4"],
    ClientType.INT64: TYPES_BY_NAME["int8"],
    ClientType.FLOAT: TYPES_BY_NAME["float4"],
    ClientType.DOUBLE: TYPES_BY_NAME["float8"],
    ClientType.TEXT: TYPES_BY_NAME["text"],
    ClientType.STRING: TYPES_BY_NAME["text"],
    ClientType.TIMESTAMP: TYPES_BY_NAME["timestamptz"],
    ClientType.DATE: TYPES_BY_NAME["date"],
    ClientType.BLOB: TYPES_BY_NAME["bytea"],
}
