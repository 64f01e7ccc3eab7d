"""The has_*_privilege functions. They report all grants, also those for statements that the port refuses.

Roles and objects are given by name or by OID. An unknown name is an error, and an unknown OID gives null.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.pg_catalog.object_names import name_with_oid, role_oids
from iotdb_cluster.tables.pg_catalog.relations import PUBLIC, SCHEMA_OIDS
from iotdb_cluster.tables.pg_catalog.session_catalog import CatalogRole, SessionCatalog

TABLE_PRIVILEGES = {
    "INSERT": TablePrivilege.INSERT,
    "SELECT": TablePrivilege.SELECT,
    "UPDATE": TablePrivilege.INSERT,
    "DELETE": TablePrivilege.DELETE,
    "TRUNCATE": TablePrivilege.DELETE,
    "REFERENCES": TablePrivilege.ALTER,
    "TRIGGER": TablePrivilege.ALTER,
}
GRANT_OPTION = " WITH GRANT OPTION"


def _parse_privileges(text: str, valid: Collection[str]) -> list[tuple[str, bool]]:
    """Return each privilege in a list, and whether it includes the grant option."""
    items = [item.strip() for item in text.upper().split(",")]
    privileges = [(item.removesuffix(GRANT_OPTION), item.endswith(GRANT_OPTION)) for item in items]
    if any(name not in valid for name, _ in privileges):
        raise semantic_error(f"unrecognized privilege type: use {', '.join(valid)}", "22023")
    return privileges


def _resolve(key: str | int, oids: Mapping[str, int], noun: str, sqlstate: str) -> str | None:
    if isinstance(key, int):
        return name_with_oid(oids, key)
    if key not in oids:
        raise semantic_error(f'{noun} "{key:.300}" does not exist', sqlstate)
    return key


def find_role(catalog: SessionCatalog, key: str | int) -> CatalogRole | None:
    name = key if key in catalog.roles else _resolve(key, role_oids(catalog), "role", "42704")
    return None if name is None else catalog.roles[str(name)]


def has_table_privilege(catalog: SessionCatalog, role: CatalogRole, oid: int, privileges: str) -> bool | None:
    requested = _parse_privileges(privileges, TABLE_PRIVILEGES)
    if (relation := catalog.relations.get(oid)) is None:
        return None
    if relation.table is None:
        return role.name == catalog.owner or ("SELECT", False) in requested
    scope = ObjectName(catalog.session.database, relation.name)
    return any(catalog.has_privilege(role, TABLE_PRIVILEGES[name], scope, to_grant=grant) for name, grant in requested)


def has_column_privilege(
    catalog: SessionCatalog, role: CatalogRole, oid: int, column: str | int, privileges: str
) -> bool | None:
    if (relation := catalog.relations.get(oid)) is None:
        return None
    name = _resolve(column, {each.name: each.number for each in relation.columns()}, "column", "42703")
    return None if name is None else has_table_privilege(catalog, role, oid, privileges)


def has_schema_privilege(catalog: SessionCatalog, role: CatalogRole, key: str | int, privileges: str) -> bool | None:
    requested = _parse_privileges(privileges, ("USAGE", "CREATE"))
    if (schema := _resolve(key, SCHEMA_OIDS, "schema", "3F000")) is None:
        return None
    may_create = schema == PUBLIC and _may_create(catalog, role, catalog.session.database, requested)
    return role.name == catalog.owner or ("USAGE", False) in requested or may_create


def has_database_privilege(catalog: SessionCatalog, role: CatalogRole, key: str | int, privileges: str) -> bool | None:
    requested = _parse_privileges(privileges, ("CONNECT", "CREATE", "TEMPORARY", "TEMP"))
    if (database := _resolve(key, catalog.database_oids, "database", "3D000")) is None:
        return None
    may_connect = ("CONNECT", False) in requested and catalog.may_connect(role, database)
    return role.name == catalog.owner or may_connect or _may_create(catalog, role, database, requested)


def _may_create(catalog: SessionCatalog, role: CatalogRole, database: str, requested: list[tuple[str, bool]]) -> bool:
    return any(
        name == "CREATE" and catalog.has_privilege(role, TablePrivilege.CREATE, ObjectName(database), to_grant=grant)
        for name, grant in requested
    )


def has_role(catalog: SessionCatalog, member: CatalogRole, key: str | int, privileges: str) -> bool:
    requested = _parse_privileges(privileges, ("MEMBER", "USAGE"))
    is_predefined = str(key).startswith("pg_") and key not in catalog.roles  # such as pg_read_all_stats
    is_member = not is_predefined and find_role(catalog, key) in (member, *catalog.roles_of(member))
    return member.name == catalog.owner or (is_member and not all(grant for _, grant in requested))
