"""Converts between the names and the OIDs of catalog objects, as casts to and from the reg* types do."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import NamedTuple, NoReturn

from iotdb_cluster.common.postgres.types import TYPES_BY_OID, PostgresType
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.pg_catalog.identifiers import quote_identifier, split_qualified_name
from iotdb_cluster.tables.pg_catalog.relations import PG_CATALOG, SCHEMA_OIDS
from iotdb_cluster.tables.pg_catalog.session_catalog import SessionCatalog

_FIRST_PROCEDURE_OID = 8_000
_TYPE_NAMES = {name: entry for entry in TYPES_BY_OID.values() for name in (entry.name, entry.sql_name)}
_TYPE_ALIASES = {"int": "int4", "float": "float8", "decimal": "numeric", "dec": "numeric", "char": "bpchar"}


def io_procedure(kind: PostgresType, action: str) -> str:
    """Return the name of a type's in, out, recv or send function. Some drivers choose their decoders by it."""
    if kind.element_oid:
        return f"array_{action}"
    has_separator = kind.category in "DTP" or kind.name in ("json", "jsonb", "numeric", "uuid")
    return kind.name + "_" * has_separator + action


_PROCEDURES = {io_procedure(kind, action) for kind in TYPES_BY_OID.values() for action in ("in", "out", "recv", "send")}
PROCEDURE_OIDS = {name: oid for oid, name in enumerate(sorted(_PROCEDURES), _FIRST_PROCEDURE_OID)}


class ObjectClass(NamedTuple):
    """The lookups of one reg* type. `noun` and `sqlstate` describe a name that does not exist."""

    noun: str
    sqlstate: str
    find_oid: Callable[[SessionCatalog, str], int | None]
    find_name: Callable[[SessionCatalog, int], str | None]

    def parse(self, catalog: SessionCatalog, text: str) -> int:
        oid = int(text) if re.fullmatch("[0-9]{1,10}", text) else 0 if text == "-" else self.find_oid(catalog, text)
        if oid is None:
            raise semantic_error(f'{self.noun} "{text:.300}" does not exist', self.sqlstate)
        return oid

    def format(self, catalog: SessionCatalog, oid: int) -> str:
        return self.find_name(catalog, oid) or str(oid or "-")


def _relation_oid(catalog: SessionCatalog, text: str) -> int | None:
    *qualifier, name = split_qualified_name(text)
    if qualifier[:-1] not in ([], [catalog.session.database]):
        raise semantic_error("cross-database references are not supported: connect to the other database")
    relation = catalog.find_relation(qualifier[-1] if qualifier else None, name)
    return None if relation is None else relation.oid


def _relation_name(catalog: SessionCatalog, oid: int) -> str | None:
    if (relation := catalog.relations.get(oid)) is None:
        return None
    name = quote_identifier(relation.name)
    return name if catalog.find_relation(None, relation.name) is relation else f"{relation.schema}.{name}"


def _type_oid(_catalog: SessionCatalog, text: str) -> int | None:
    name = " ".join(re.sub(r"\([0-9, ]+\)", " ", text).lower().split()).removeprefix(f"{PG_CATALOG}.")
    element = name.removesuffix("[]").rstrip()
    kind = _TYPE_NAMES.get(_TYPE_ALIASES.get(element, element).strip('"'))
    return None if kind is None else kind.oid if element == name else kind.array_oid or None


def _type_name(_catalog: SessionCatalog, oid: int) -> str | None:
    return TYPES_BY_OID[oid].sql_name if oid in TYPES_BY_OID else None


def name_with_oid(oids: Mapping[str, int], oid: int) -> str | None:
    return next((name for name, candidate in oids.items() if candidate == oid), None)


def _listed_objects(noun: str, sqlstate: str, oids: Callable[[SessionCatalog], Mapping[str, int]]) -> ObjectClass:
    def find_oid(catalog: SessionCatalog, text: str) -> int | None:
        *qualifier, name = split_qualified_name(text)
        return oids(catalog).get(name) if qualifier in ([], [PG_CATALOG]) else None

    def find_name(catalog: SessionCatalog, oid: int) -> str | None:
        name = name_with_oid(oids(catalog), oid)
        return name and quote_identifier(name)

    return ObjectClass(noun, sqlstate, find_oid, find_name)


def role_oids(catalog: SessionCatalog) -> dict[str, int]:
    return {name: role.oid for name, role in catalog.roles.items()}


def _refuse_signature(_catalog: SessionCatalog, _key: str | int) -> NoReturn:
    raise semantic_error("the signatures of functions and operators are not supported")


OBJECT_CLASSES = {
    "regclass": ObjectClass("relation", "42P01", _relation_oid, _relation_name),
    "regtype": ObjectClass("type", "42704", _type_oid, _type_name),
    "regnamespace": _listed_objects("schema", "3F000", lambda _: SCHEMA_OIDS),
    "regproc": _listed_objects("function", "42883", lambda _: PROCEDURE_OIDS),
    "regrole": _listed_objects("role", "42704", role_oids),
    # psql casts columns of empty relations to these types.
    "regprocedure": ObjectClass("function", "42883", _refuse_signature, _refuse_signature),
    "regoperator": ObjectClass("operator", "42883", _refuse_signature, _refuse_signature),
}
