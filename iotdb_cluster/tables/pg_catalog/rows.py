"""The rows of the system relations. A relation without an entry in `_CONTENTS` describes a feature that does not exist.

Rows are defined by column, so that a query computes only the columns that it reads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from functools import partial
from itertools import islice
from operator import attrgetter, itemgetter, methodcaller
from typing import Any

from iotdb_cluster.common.postgres.queries import SESSION_VIEWS
from iotdb_cluster.common.postgres.settings import DURATION_SETTINGS, parse_duration
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME, TYPES_BY_OID, PostgresType
from iotdb_cluster.common.postgres.zones import ABBREVIATED_HOURS, SUMMER_HOURS, all_regions
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.pg_catalog.identifiers import KEYWORDS
from iotdb_cluster.tables.pg_catalog.object_names import PROCEDURE_OIDS, io_procedure
from iotdb_cluster.tables.pg_catalog.privileges import GRANT_OPTION, TABLE_PRIVILEGES, has_table_privilege
from iotdb_cluster.tables.pg_catalog.relations import (
    PG_CATALOG,
    PUBLIC,
    SCHEMA_OIDS,
    SYSTEM_RELATIONS,
    CatalogColumn,
    CatalogRelation,
)
from iotdb_cluster.tables.pg_catalog.session_catalog import ADMINISTRATOR_OID, CatalogRole, SessionCatalog

BATCH_ROWS = 4_096
UTF8_ENCODING = 6
KEYWORD_RELATION = CatalogRelation(0, PG_CATALOG, "pg_get_keywords", "v", None, ("word:text", "catcode:char"))

# The objects that become rows, and for each column a constant or a function of the object. An omitted column is null,
# or if it is NOT NULL, false, zero or empty.
type _Content = tuple[Iterable[Any], dict[str, Any]]

_CATALOG_OID = SCHEMA_OIDS[PG_CATALOG]
_HEAP_OID = 2
_TABLESPACE_OID = 1663
COLLATION_OIDS = {"default": 100, "C": 950, "POSIX": 951}
_PRECISION_BITS = {"int2": 16, "int4": 32, "int8": 64, "float4": 24, "float8": 53}
_ZEROS = {"B": False, "N": 0, "S": "", "Z": "", "A": "[]"}  # by type category
_MIXED_CASE_SETTINGS = {name.lower(): name for name in ("DateStyle", "IntervalStyle", "TimeZone")}
_OID, _NAME, _SCHEMA, _DEFINITION = map(attrgetter, ("oid", "name", "schema", "view_definition"))
_FIRST, _SECOND, _THIRD = map(itemgetter, range(3))


def column_batches(
    catalog: SessionCatalog, relation: CatalogRelation, names: Sequence[str]
) -> Iterator[list[list[Any]]]:
    """Yield the values of some columns of a system relation, for `BATCH_ROWS` rows at a time."""
    objects, definitions = _CONTENTS[relation.name](catalog) if has_rows(relation) else ((), {})
    defaults = {column.name: _ZEROS.get(column.type.category) for column in relation.columns() if column.not_null}
    defaults["tableoid"] = relation.oid
    defaults["xmin"] = catalog.transaction_id
    sources = [definitions.get(name, defaults.get(name)) for name in names]
    remaining = iter(objects)
    while batch := list(islice(remaining, BATCH_ROWS)):
        yield [list(map(source, batch)) if callable(source) else [source] * len(batch) for source in sources]


def has_rows(relation: CatalogRelation) -> bool:
    return relation.name in _CONTENTS


def _relations(catalog: SessionCatalog, kinds: str) -> list[CatalogRelation]:
    return [relation for relation in catalog.relations.values() if relation.kind in kinds]


def _columns(catalog: SessionCatalog, kinds: str) -> Iterator[CatalogColumn]:
    return (column for relation in _relations(catalog, kinds) for column in relation.columns())


def _yes_no(flag: object) -> str:
    return "YES" if flag else "NO"


def _collation(kind: PostgresType) -> int:
    element = TYPES_BY_OID.get(kind.element_oid, kind)
    return 0 if element.category != "S" else COLLATION_OIDS["C" if element.name == "name" else "default"]


def _layout(prefix: str, type_of: Callable[[Any], PostgresType]) -> dict[str, Any]:
    """Return the columns that pg_type and pg_attribute share, apart from their prefix."""
    return {
        f"{prefix}len": lambda item: type_of(item).size,
        f"{prefix}byval": lambda item: 0 < type_of(item).size <= 8,
        f"{prefix}align": lambda item: {1: "c", 2: "s", 8: "d", 16: "d", 64: "c"}.get(type_of(item).size, "i"),
        f"{prefix}storage": lambda item: "x" if type_of(item).size == -1 else "p",
        f"{prefix}collation": lambda item: _collation(type_of(item)),
        f"{prefix}typmod": -1,
    }


def _pg_class(catalog: SessionCatalog) -> _Content:
    return catalog.relations.values(), {
        "oid": _OID,
        "relname": _NAME,
        "relnamespace": lambda relation: SCHEMA_OIDS[relation.schema],
        "relowner": ADMINISTRATOR_OID,
        "relam": lambda relation: 0 if relation.kind == "v" else _HEAP_OID,
        "reltuples": -1,  # unknown
        "relpersistence": "p",
        "relkind": attrgetter("kind"),
        "relnatts": attrgetter("width"),
        "relhasrules": lambda relation: relation.kind != "r",
        "relispopulated": True,
        "relreplident": lambda relation: "n" if relation.kind == "v" or relation.table is None else "d",
    }


def _pg_attribute(catalog: SessionCatalog) -> _Content:
    return _columns(catalog, "rvm"), {
        "attrelid": attrgetter("relation.oid"),
        "attname": _NAME,
        "atttypid": attrgetter("type.oid"),
        "attnum": attrgetter("number"),
        "attnotnull": attrgetter("not_null"),
        "attndims": lambda column: int(column.type.category == "A"),
        "attstattarget": -1,
        "attcacheoff": -1,
        "attislocal": True,
        **_layout("att", attrgetter("type")),
    }


def _pg_type(_catalog: SessionCatalog) -> _Content:
    return TYPES_BY_OID.values(), {
        "oid": _OID,
        "typname": _NAME,
        "typnamespace": _CATALOG_OID,
        "typowner": ADMINISTRATOR_OID,
        "typtype": lambda kind: "p" if kind.category in "PX" else "b",
        "typcategory": attrgetter("category"),
        "typispreferred": lambda kind: kind.name in ("bool", "text", "oid", "float8", "timestamptz", "interval"),
        "typisdefined": True,
        "typdelim": ",",
        "typelem": attrgetter("element_oid"),
        "typarray": attrgetter("array_oid"),
        "typinput": lambda kind: PROCEDURE_OIDS[io_procedure(kind, "in")],
        "typoutput": lambda kind: PROCEDURE_OIDS[io_procedure(kind, "out")],
        "typreceive": lambda kind: PROCEDURE_OIDS[io_procedure(kind, "recv")],
        "typsend": lambda kind: PROCEDURE_OIDS[io_procedure(kind, "send")],
        **_layout("typ", lambda kind: kind),
    }


def _pg_proc(_catalog: SessionCatalog) -> _Content:
    return PROCEDURE_OIDS.items(), {
        "oid": _SECOND,
        "proname": _FIRST,
        "pronamespace": _CATALOG_OID,
        "proowner": ADMINISTRATOR_OID,
        "prokind": "f",
        "provolatile": "i",
        "proparallel": "s",
        "prorettype": TYPES_BY_NAME["unknown"].oid,
        "prosrc": _FIRST,
    }


def _pg_description(catalog: SessionCatalog) -> _Content:
    def comments() -> Iterator[tuple[int, int, str | None]]:
        for relation in catalog.user_relations.values():
            yield relation.oid, 0, relation.comment
            yield from ((relation.oid, column.number, column.comment) for column in relation.columns())

    class_oid = SYSTEM_RELATIONS[PG_CATALOG, "pg_class"].oid
    columns = {"objoid": _FIRST, "classoid": class_oid, "objsubid": _SECOND, "description": _THIRD}
    return filter(_THIRD, comments()), columns


def _pg_database(catalog: SessionCatalog) -> _Content:
    return catalog.database_oids.items(), {
        "oid": _SECOND,
        "datname": _FIRST,
        "datdba": ADMINISTRATOR_OID,
        "encoding": UTF8_ENCODING,
        "datlocprovider": "c",
        "datallowconn": True,
        "datconnlimit": -1,
        "dattablespace": _TABLESPACE_OID,
        "datcollate": "C.UTF-8",
        "datctype": "C.UTF-8",
    }


def _pg_collation(_catalog: SessionCatalog) -> _Content:
    return COLLATION_OIDS.items(), {
        "oid": _SECOND,
        "collname": _FIRST,
        "collnamespace": _CATALOG_OID,
        "collowner": ADMINISTRATOR_OID,
        "collprovider": lambda collation: "d" if collation[0] == "default" else "c",
        "collisdeterministic": True,
        "collencoding": -1,
    }


def _is_administrator(role: CatalogRole) -> bool:
    return role.oid == ADMINISTRATOR_OID


def _pg_roles(catalog: SessionCatalog) -> _Content:
    powers = ("rolsuper", "rolcreaterole", "rolcreatedb", "rolreplication", "rolbypassrls")
    return catalog.roles.values(), {
        "oid": _OID,
        "rolname": _NAME,
        "rolinherit": True,
        "rolcanlogin": attrgetter("is_user"),
        "rolconnlimit": -1,
        "rolpassword": "********",
        **dict.fromkeys(powers, _is_administrator),
    }


def _pg_user(catalog: SessionCatalog) -> _Content:
    powers = dict.fromkeys(("usecreatedb", "usesuper", "userepl", "usebypassrls"), _is_administrator)
    users = [role for role in catalog.roles.values() if role.is_user]
    return users, {"usename": _NAME, "usesysid": _OID, "passwd": "********", **powers}


def _pg_auth_members(catalog: SessionCatalog) -> _Content:
    pairs = [(role.oid, member.oid) for member in catalog.roles.values() for role in catalog.roles_of(member)]
    return pairs, {"roleid": _FIRST, "member": _SECOND, "grantor": ADMINISTRATOR_OID}


def _pg_settings(catalog: SessionCatalog) -> _Content:
    return sorted(catalog.session.settings.items()), {
        "name": lambda setting: _MIXED_CASE_SETTINGS.get(setting[0], setting[0]),
        "setting": lambda setting: str(parse_duration(setting[1])) if setting[0] in DURATION_SETTINGS else setting[1],
        "unit": lambda setting: "ms" if setting[0] in DURATION_SETTINGS else None,
        "pending_restart": False,
    }


def _pg_timezone_names(catalog: SessionCatalog) -> _Content:
    now_s = (catalog.session.transaction_start_ms or 0) // 1000
    return ((name, datetime.fromtimestamp(now_s, region)) for name, region in all_regions().items()), {
        "name": lambda zone: zone[0],
        "abbrev": lambda zone: zone[1].tzname(),
        "utc_offset": lambda zone: f"{zone[1].utcoffset().total_seconds():.0f} seconds",
        "is_dst": lambda zone: bool(zone[1].dst()),
    }


def _pg_timezone_abbrevs(_catalog: SessionCatalog) -> _Content:
    return sorted(ABBREVIATED_HOURS), {
        "abbrev": str,
        "utc_offset": lambda name: f"{ABBREVIATED_HOURS[name]} hours",
        "is_dst": lambda name: name in SUMMER_HOURS,
    }


def _session_view(name: str, catalog: SessionCatalog) -> _Content:
    if name not in catalog.session.views:
        raise semantic_error(f"{name} cannot be read in this part of a statement")
    return catalog.session.views[name], {
        **{column.name: methodcaller("get", column.name) for column in SYSTEM_RELATIONS[PG_CATALOG, name].columns()},
        "datid": lambda row: catalog.database_oids.get(row["datname"]),
        "usesysid": lambda row: role.oid if (role := catalog.roles.get(row["usename"])) else None,
    }


def _relation_list(kind: str, noun: str) -> Callable[[SessionCatalog], _Content]:
    """Return the content of pg_tables, pg_views or pg_matviews, each of which has some of these columns."""
    columns = {
        "schemaname": _SCHEMA,
        f"{noun}name": _NAME,
        "definition": _DEFINITION,
        "ispopulated": True,
        **dict.fromkeys(("hasindexes", "hasrules", "hastriggers", "rowsecurity"), False),
    }
    return lambda catalog: (_relations(catalog, kind), {**columns, f"{noun}owner": catalog.owner})


def _table_statistics(catalog: SessionCatalog) -> _Content:
    stored = [relation for relation in catalog.user_relations.values() if relation.kind != "v"]
    return stored, {"relid": _OID, "schemaname": PUBLIC, "relname": _NAME}


def _information_tables(catalog: SessionCatalog) -> _Content:
    return _relations(catalog, "rv"), {
        "table_catalog": catalog.session.database,
        "table_schema": _SCHEMA,
        "table_name": _NAME,
        "table_type": lambda relation: "BASE TABLE" if relation.kind == "r" else "VIEW",
        "is_insertable_into": lambda relation: "YES" if relation.kind == "r" else "NO",
        "is_typed": "NO",
    }


def _information_views(catalog: SessionCatalog) -> _Content:
    writes = ("updatable", "insertable_into", "trigger_updatable", "trigger_deletable", "trigger_insertable_into")
    return _relations(catalog, "v"), {
        "table_catalog": catalog.session.database,
        "table_schema": _SCHEMA,
        "table_name": _NAME,
        "view_definition": _DEFINITION,
        "check_option": "NONE",
        **{f"is_{write}": "NO" for write in writes},
    }


def _information_columns(catalog: SessionCatalog) -> _Content:
    def by_type(values: dict[str, int]) -> Callable[[CatalogColumn], int | None]:
        return lambda column: values.get(column.type.name)

    return _columns(catalog, "rv"), {
        "table_catalog": catalog.session.database,
        "table_schema": attrgetter("relation.schema"),
        "table_name": attrgetter("relation.name"),
        "column_name": _NAME,
        "ordinal_position": attrgetter("number"),
        "is_nullable": lambda column: _yes_no(not column.not_null),
        "data_type": lambda column: "ARRAY" if column.type.element_oid else column.type.sql_name,
        "character_octet_length": by_type(dict.fromkeys(("text", "varchar"), 1 << 30)),
        "numeric_precision": by_type(_PRECISION_BITS),
        "numeric_precision_radix": by_type(dict.fromkeys(_PRECISION_BITS, 2)),
        "numeric_scale": by_type(dict.fromkeys(("int2", "int4", "int8"), 0)),
        "datetime_precision": by_type({"timestamptz": 6, "date": 0}),
        "udt_catalog": catalog.session.database,
        "udt_schema": PG_CATALOG,
        "udt_name": attrgetter("type.name"),
        "dtd_identifier": lambda column: str(column.number),
        "is_generated": "NEVER",
        **dict.fromkeys(("is_self_referencing", "is_identity", "identity_cycle", "is_updatable"), "NO"),
    }


def _information_table_privileges(catalog: SessionCatalog) -> _Content:
    role = catalog.roles[catalog.session.user]
    grants = (
        (relation.name, name, _yes_no(has_table_privilege(catalog, role, relation.oid, name + GRANT_OPTION)))
        for relation in catalog.user_relations.values()
        for name in TABLE_PRIVILEGES
        if has_table_privilege(catalog, role, relation.oid, name)
    )
    return grants, {
        "grantor": catalog.owner,
        "grantee": role.name,
        "table_catalog": catalog.session.database,
        "table_schema": PUBLIC,
        "table_name": _FIRST,
        "privilege_type": _SECOND,
        "is_grantable": _THIRD,
        "with_hierarchy": lambda grant: _yes_no(grant[1] == "SELECT"),
    }


def _information_character_sets(catalog: SessionCatalog) -> _Content:
    columns = {"character_set_name": str, "character_repertoire": "UCS", "form_of_use": str}
    return ["UTF8"], {**columns, "default_collate_catalog": catalog.session.database}


def _information_schemata(catalog: SessionCatalog) -> _Content:
    return SCHEMA_OIDS, {"catalog_name": catalog.session.database, "schema_name": str, "schema_owner": catalog.owner}


_CONTENTS: dict[str, Callable[[SessionCatalog], _Content]] = {
    "pg_am": lambda _: (
        [(_HEAP_OID, "heap", "t"), (403, "btree", "i")],
        {"oid": _FIRST, "amname": _SECOND, "amtype": _THIRD},
    ),
    "pg_attribute": _pg_attribute,
    "pg_auth_members": _pg_auth_members,
    "pg_class": _pg_class,
    "pg_collation": _pg_collation,
    "pg_database": _pg_database,
    "pg_description": _pg_description,
    "pg_get_keywords": lambda _: (KEYWORDS.items(), {"word": _FIRST, "catcode": _SECOND}),
    "pg_matviews": _relation_list("m", "matview"),
    "pg_namespace": lambda _: (SCHEMA_OIDS.items(), {"oid": _SECOND, "nspname": _FIRST, "nspowner": ADMINISTRATOR_OID}),
    "pg_proc": _pg_proc,
    "pg_roles": _pg_roles,
    "pg_settings": _pg_settings,
    "pg_stat_database": lambda catalog: (catalog.database_oids.items(), {"datid": _SECOND, "datname": _FIRST}),
    "pg_stat_user_tables": _table_statistics,
    "pg_statio_user_tables": _table_statistics,
    "pg_tables": _relation_list("r", "table"),
    "pg_tablespace": lambda _: (
        [_TABLESPACE_OID],
        {"oid": int, "spcname": "pg_default", "spcowner": ADMINISTRATOR_OID},
    ),
    "pg_timezone_abbrevs": _pg_timezone_abbrevs,
    "pg_timezone_names": _pg_timezone_names,
    "pg_type": _pg_type,
    "pg_user": _pg_user,
    "pg_views": _relation_list("v", "view"),
    **{name: partial(_session_view, name) for name in SESSION_VIEWS},
    "character_sets": _information_character_sets,
    "columns": _information_columns,
    "schemata": _information_schemata,
    "table_privileges": _information_table_privileges,
    "tables": _information_tables,
    "views": _information_views,
}
