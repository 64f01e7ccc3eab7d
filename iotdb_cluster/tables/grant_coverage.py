"""Matches a user's grants by tag with the current definitions of tables."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence

from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.auth.tag_conditions import TagCondition, tags_of
from iotdb_cluster.auth.tag_grants import TagGrant, TagGrants
from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.limits import KIB, MIB
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.granted_devices import GrantedDevices

RESOLVED_BYTES_MAX = 32 * MIB  # about 14,000 accounts of single devices
# An entry keeps its table, so that the id cannot be reused. A GRANT or REVOKE replaces the `TagGrants` in the key.
_resolved = Cache[Hashable, tuple[Table, GrantedDevices]]("granted_devices", bytes_max=RESOLVED_BYTES_MAX, grows=True)


def names_scope(held: Sequence[TagGrants], privilege: TablePrivilege, scope: ObjectName) -> bool:
    """Return whether a grant applies to a table of this name, provided that it has the tags."""
    return any(any(grants.on(privilege, scope)) for grants in held)


def missing_tags(table: Table, condition: TagCondition) -> list[str]:
    return sorted(set(tags_of(condition)) - {tag.name for tag in table.tags})


def covers(grant: TagGrant, table: Table) -> bool:
    """Return whether a grant applies to a table in its scope. Unless it names the table, its tags must be private."""
    condition = grant.condition_in(table.id)
    return not missing_tags(table, condition) and (bool(grant.scope.table) or table.are_private(tags_of(condition)))


def covering_conditions(held: Sequence[TagGrants], privilege: TablePrivilege, table: Table) -> Iterator[TagCondition]:
    """Yield the conditions of the grants that cover a table. A saved query has no devices to test."""
    for grants in held if table.query is None else ():
        for grant in grants.on(privilege, ObjectName(table.database, table.name)):
            if covers(grant, table):
                yield grant.condition_in(table.id)


def devices_of_grants(held: Sequence[TagGrants], user: str, privilege: TablePrivilege, table: Table) -> GrantedDevices:
    """Return the devices of a table on which these grants give the user a privilege."""
    return GrantedDevices.of(table, covering_conditions(held, privilege, table), user)


def resolve_grants(held: Sequence[TagGrants], user: str, privilege: TablePrivilege, table: Table) -> GrantedDevices:
    """Return `devices_of_grants` for a table of the catalog, from a cache."""
    key = user, privilege, id(table), *held
    if (entry := _resolved.get(key)) is None:
        entry = table, devices_of_grants(held, user, privilege, table)
        _resolved.put(key, entry, KIB + entry[1].size_bytes)
    return entry[1]
