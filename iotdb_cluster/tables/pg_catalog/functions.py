"""PostgreSQL's system information functions, as Python functions of the session's catalog and their arguments."""

from __future__ import annotations

import re
from collections.abc import Callable, Container, Iterator
from typing import Any, NamedTuple

from iotdb_cluster.common.postgres.types import TYPES_BY_OID
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.pg_catalog import privileges
from iotdb_cluster.tables.pg_catalog.identifiers import quote_identifier, quote_literal, split_qualified_name
from iotdb_cluster.tables.pg_catalog.object_names import OBJECT_CLASSES, PROCEDURE_OIDS, name_with_oid, role_oids
from iotdb_cluster.tables.pg_catalog.relations import CatalogRelation
from iotdb_cluster.tables.pg_catalog.rows import COLLATION_OIDS, UTF8_ENCODING
from iotdb_cluster.tables.pg_catalog.session_catalog import SessionCatalog

FORMATTED_CHARS_MAX = 1_000_000

_FORMAT_SPECIFIER = re.compile(r"%(?:([1-9][0-9]{0,2})\$)?(-?)([0-9]{0,3})(.?)", re.DOTALL)
_TYPE_MODIFIER_OFFSET = 4


class SystemFunction(NamedTuple):
    """One signature of a system function.

    `parameters` are type names, with "?" after an optional one and "*" after a repeated one. The type "key" is a name
    or an OID, "any" is cast to text, and "printed" is the text that a client gets. If `compute` is None, the result
    is always null. A `strict` function returns null for a null argument.
    """

    name: str
    parameters: str
    returns: str
    compute: Callable[..., Any] | None
    strict: bool = True

    def parameter_types(self, count: int) -> list[str] | None:
        """Return the types of `count` arguments, or None if the function does not take that many."""
        specs = self.parameters.split()
        specs += specs[-1:] * (count - len(specs)) if self.parameters.endswith("*") else []
        required = sum(spec[-1] not in "?*" for spec in specs)
        return [spec.rstrip("?*") for spec in specs[:count]] if required <= count <= len(specs) else None


def _current_setting(catalog: SessionCatalog, name: str, missing_ok: bool = False) -> str | None:
    value = catalog.session.settings.get(name.lower())
    if value is None and not missing_ok:
        raise semantic_error(f'unrecognized configuration parameter "{name:.300}"', "42704")
    return value


def _version(catalog: SessionCatalog) -> str:
    return f"PostgreSQL {catalog.session.settings['server_version'].split()[0]} on iotdb-cluster, 64-bit"


def _format_type(_catalog: SessionCatalog, oid: int | None, modifier: int | None) -> str | None:
    if oid not in TYPES_BY_OID:
        return None if oid is None else "???" if oid else "-"
    kind = TYPES_BY_OID[oid]
    element = TYPES_BY_OID.get(kind.element_oid, kind)
    name = "bpchar" if element.name == "bpchar" and modifier == -1 else element.sql_name
    if modifier is not None and modifier >= 0:
        size = modifier - _TYPE_MODIFIER_OFFSET
        if element.name.startswith("time"):
            name = name.replace(" ", f"({modifier}) ", 1)
        elif element.name in ("varchar", "bpchar", "numeric"):
            name += f"({size >> 16},{size & 0xFFFF})" if element.name == "numeric" else f"({size})"
    return name if element is kind else f"{name}[]"


def _format(_catalog: SessionCatalog, template: str | None, *arguments: str | None) -> str | None:
    position = 0

    def expand(specifier: re.Match[str]) -> str:
        nonlocal position
        number, align_left, width, conversion = specifier.groups()
        if specifier[0] == "%%":
            return "%"
        if conversion not in ("s", "I", "L"):
            raise semantic_error("format() supports %s, %I and %L, with a constant width of up to three digits")
        position = int(number) if number else position + 1
        if position > len(arguments):
            raise semantic_error("too few arguments for format()", "22023")
        text = arguments[position - 1]
        if text is None and conversion == "I":
            raise semantic_error("null values cannot be formatted as an SQL identifier", "22004")
        if text is None:
            text = "NULL" if conversion == "L" else ""
        elif conversion != "s":
            text = quote_literal(text) if conversion == "L" else quote_identifier(text)
        return text.ljust(int(width or 0)) if align_left else text.rjust(int(width or 0))

    if template is None:
        return None
    if template.count("%") * max([999, *(len(text or "") for text in arguments)]) > FORMATTED_CHARS_MAX:
        raise semantic_error(f"the result of format() could exceed {FORMATTED_CHARS_MAX} characters", "54000")
    return _FORMAT_SPECIFIER.sub(expand, template)


def _size_pretty(_catalog: SessionCatalog, size: int) -> str:
    if abs(size) < 10 * 1024:
        return f"{size} bytes"
    half_units, units = abs(size) >> 9, ["kB", "MB", "GB", "TB", "PB"]
    while half_units >= 20 * 1024 - 1:
        half_units, units = half_units >> 10, units[1:]
    return f"{'-' * (size < 0)}{(half_units + 1) // 2} {units[0]}"


def _of_relation(compute: Callable[..., Any]) -> Callable[..., Any]:
    """Adapt a function of a relation to take an OID, and to return null if the user sees no such relation."""
    return lambda catalog, oid, *rest: compute(catalog.relations[oid], *rest) if oid in catalog.relations else None


def _relation_comment(relation: CatalogRelation, system_table: str = "pg_class") -> str | None:
    return relation.comment if system_table == "pg_class" else None


def _column_comment(relation: CatalogRelation, number: int) -> str | None:
    return relation.column(number).comment if 1 <= number <= relation.width else None if number else relation.comment


def _table_is_visible(catalog: SessionCatalog, oid: int) -> bool | None:
    relation = catalog.relations.get(oid)
    return None if relation is None else catalog.find_relation(None, relation.name) is relation


def _visibility_function(noun: str, oids: Container[int] = ()) -> SystemFunction:
    return SystemFunction(f"pg_{noun}_is_visible", "oid", "bool", lambda _, oid: oid in oids or None)


def _privilege_functions(name: str, parameters: str, test: Callable[..., bool | None]) -> Iterator[SystemFunction]:
    """Yield the signatures with and without a leading role."""

    def for_role(catalog: SessionCatalog, key: str | int, *arguments: Any) -> bool | None:
        role = privileges.find_role(catalog, key)
        return role is not None and test(catalog, role, *arguments)

    yield SystemFunction(name, f"key {parameters}", "bool", for_role)
    yield SystemFunction(
        name, parameters, "bool", lambda catalog, *rest: for_role(catalog, catalog.session.user, *rest)
    )


def _null_functions(names: str, parameters: str, returns: str) -> Iterator[SystemFunction]:
    return (SystemFunction(name, parameters, returns, None) for name in names.split())


# fmt: off
_FUNCTIONS = (
    SystemFunction("version", "", "text", _version),
    *(SystemFunction(name, "", "name", lambda catalog: catalog.session.user)
      for name in ("current_user", "current_role", "session_user", "user")),
    *(SystemFunction(name, "", "name", lambda catalog: catalog.session.database)
      for name in ("current_database", "current_catalog")),
    SystemFunction("current_schema", "", "name", lambda catalog: next(iter(catalog.search_path), None)),
    SystemFunction("current_schemas", "bool", "_name",
                   lambda catalog, implicit: catalog.searched_schemas if implicit else catalog.search_path),
    SystemFunction("current_setting", "text bool?", "text", _current_setting),
    SystemFunction("pg_backend_pid", "", "int4", lambda catalog: catalog.session.backend_pid),
    SystemFunction("pg_is_in_recovery", "", "bool", lambda _: False),
    SystemFunction("pg_is_wal_replay_paused", "", "bool", lambda _: False),
    SystemFunction("pg_blocking_pids", "int4", "_int4", lambda *_: ()),
    SystemFunction("pg_postmaster_start_time", "", "timestamptz",
                   lambda catalog: 1000 * catalog.session.server_start_ms),
    SystemFunction("txid_current", "", "int8", lambda catalog: catalog.transaction_id),
    SystemFunction("pg_my_temp_schema", "", "oid", lambda _: 0),
    SystemFunction("pg_is_other_temp_schema", "oid", "bool", lambda *_: False),
    SystemFunction("pg_advisory_unlock_all", "", "text", lambda _: ""),  # no lock can be held
    *(SystemFunction(name, "", "name", lambda _: "UTF8") for name in ("getdatabaseencoding", "pg_client_encoding")),
    SystemFunction("pg_encoding_to_char", "int4", "name", lambda _, number: "UTF8" if number == UTF8_ENCODING else ""),
    SystemFunction("pg_char_to_encoding", "text", "int4",
                   lambda _, name: UTF8_ENCODING if name.upper() in ("UTF8", "UTF-8") else -1),

    SystemFunction("quote_ident", "text", "text", lambda _, name: quote_identifier(name)),
    SystemFunction("quote_literal", "any", "text", lambda _, text: quote_literal(text)),
    SystemFunction("quote_nullable", "any", "text", lambda catalog, text: _format(catalog, "%L", text), strict=False),
    SystemFunction("parse_ident", "text", "_text", lambda _, text: tuple(split_qualified_name(text, "22023"))),
    SystemFunction("format", "text printed*", "text", _format, strict=False),
    SystemFunction("format_type", "oid int4", "text", _format_type, strict=False),
    SystemFunction("pg_size_pretty", "int8", "text", _size_pretty),

    *(SystemFunction(f"to_{name}", "text", name, objects.find_oid) for name, objects in OBJECT_CLASSES.items()),
    SystemFunction("pg_get_userbyid", "oid", "name",
                   lambda catalog, oid: name_with_oid(role_oids(catalog), oid) or f"unknown (OID={oid})"),
    SystemFunction("pg_get_viewdef", "regclass any?", "text", _of_relation(lambda view, *_: view.view_definition)),
    SystemFunction("obj_description", "oid text?", "text", _of_relation(_relation_comment)),
    SystemFunction("col_description", "oid int4", "text", _of_relation(_column_comment)),
    SystemFunction("pg_relation_is_publishable", "regclass", "bool", _of_relation(lambda _: False)),
    SystemFunction("pg_tablespace_location", "oid", "text", lambda *_: ""),
    SystemFunction("pg_table_is_visible", "oid", "bool", _table_is_visible),
    _visibility_function("type", TYPES_BY_OID),
    _visibility_function("function", frozenset(PROCEDURE_OIDS.values())),
    _visibility_function("collation", COLLATION_OIDS.values()),
    *map(_visibility_function, ("conversion", "opclass", "operator", "opfamily", "statistics_obj")),
    *map(_visibility_function, ("ts_config", "ts_dict", "ts_parser", "ts_template")),

    *_privilege_functions("has_table_privilege", "regclass text", privileges.has_table_privilege),
    *_privilege_functions("has_any_column_privilege", "regclass text", privileges.has_table_privilege),
    *_privilege_functions("has_column_privilege", "regclass key text", privileges.has_column_privilege),
    *_privilege_functions("has_schema_privilege", "key text", privileges.has_schema_privilege),
    *_privilege_functions("has_database_privilege", "key text", privileges.has_database_privilege),
    *_privilege_functions("pg_has_role", "key text", privileges.has_role),

    # These describe kinds of objects that do not exist here.
    *_null_functions("pg_get_constraintdef pg_get_ruledef pg_get_triggerdef", "oid bool?", "text"),
    *_null_functions("pg_get_functiondef pg_get_function_arguments pg_get_function_identity_arguments "
                     "pg_get_function_result pg_get_function_sqlbody pg_get_partkeydef pg_get_partition_constraintdef "
                     "pg_get_statisticsobjdef pg_get_statisticsobjdef_columns", "oid", "text"),
    *_null_functions("pg_get_expr", "text oid bool?", "text"),
    *_null_functions("pg_get_indexdef", "oid int4? bool?", "text"),
    *_null_functions("pg_get_serial_sequence", "text text", "text"),
    *_null_functions("shobj_description", "oid text", "text"),
    *_null_functions("pg_export_snapshot", "", "text"),
    # Sizes and statistics are spread over the nodes, and are reported as unknown.
    *_null_functions("pg_relation_size", "regclass text?", "int8"),
    *_null_functions("pg_table_size pg_total_relation_size pg_indexes_size pg_stat_get_numscans", "regclass", "int8"),
    *_null_functions("pg_database_size pg_tablespace_size", "key", "int8"),
)
# fmt: on

SYSTEM_FUNCTIONS = {entry.name: [other for other in _FUNCTIONS if other.name == entry.name] for entry in _FUNCTIONS}
