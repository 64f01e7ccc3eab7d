"""The privileges of IoTDB 0.12, and the privilege that each operation requires."""

from __future__ import annotations

from enum import IntEnum

from iotdb_cluster.common.errors import CallerError, Status


class Privilege(IntEnum):
    """A privilege of IoTDB 0.12, in listing order. The numbers are stored in snapshots: never reuse one."""

    SET_STORAGE_GROUP = 0
    INSERT_TIMESERIES = 1
    UPDATE_TIMESERIES = 2
    READ_TIMESERIES = 3
    CREATE_TIMESERIES = 4
    DELETE_TIMESERIES = 5
    CREATE_USER = 6
    DELETE_USER = 7
    MODIFY_PASSWORD = 8
    LIST_USER = 9
    GRANT_USER_PRIVILEGE = 10
    REVOKE_USER_PRIVILEGE = 11
    GRANT_USER_ROLE = 12
    REVOKE_USER_ROLE = 13
    CREATE_ROLE = 14
    DELETE_ROLE = 15
    LIST_ROLE = 16
    GRANT_ROLE_PRIVILEGE = 17
    REVOKE_ROLE_PRIVILEGE = 18
    CREATE_FUNCTION = 19
    DROP_FUNCTION = 20
    CREATE_TRIGGER = 21
    DROP_TRIGGER = 22
    START_TRIGGER = 23
    STOP_TRIGGER = 24
    ALL = 1000


# Privileges that apply to a path. The others are global and are stored under `root`.
PATH_PRIVILEGES = frozenset(Privilege(number) for number in range(6))

# Every other privilege allows the operation of the same name.
_NOT_OPERATIONS = (Privilege.INSERT_TIMESERIES, Privilege.UPDATE_TIMESERIES, Privilege.READ_TIMESERIES, Privilege.ALL)
_QUERIES = ("QUERY", "LAST", "UDTF", "AGGREGATION", "GROUPBYTIME", "GROUP_BY_FILL", "FILL")

# The privilege that each operation requires, by the operation's name in error messages. An operation that is neither
# here nor in OPEN_OPERATIONS is reserved for the administrator. Users may always change their own password, and the
# LIST operations return nothing if the privilege is missing.
OPERATION_PRIVILEGES: dict[str, Privilege] = {
    **{privilege.name: privilege for privilege in Privilege if privilege not in _NOT_OPERATIONS},
    **dict.fromkeys(_QUERIES, Privilege.READ_TIMESERIES),
    **dict.fromkeys(("LIST_USER_PRIVILEGE", "LIST_USER_ROLES"), Privilege.LIST_USER),
    **dict.fromkeys(("LIST_ROLE_PRIVILEGE", "LIST_ROLE_USERS"), Privilege.LIST_ROLE),
    "DELETE": Privilege.DELETE_TIMESERIES,
    "INSERT": Privilege.INSERT_TIMESERIES,
}

# Operations that need no privilege: SHOW, whose results are filtered by grants, and statements that always fail.
OPEN_OPERATIONS = frozenset(
    ("SHOW", "SHOW_MERGE_STATUS", "UPDATE", "DESCRIBE", "SHOW_METADATA", "CREATE_INDEX", "DROP_INDEX", "QUERY_INDEX")
)

# The value is accepted instead of the key: Apache IoTDB checks GRANT_ROLE_PRIVILEGE when a user is granted a role.
ALTERNATIVES = {Privilege.GRANT_USER_ROLE: Privilege.GRANT_ROLE_PRIVILEGE}


def privilege_of(name: str) -> Privilege:
    """Look up a privilege by name, ignoring case. Raise CallerError 411 if there is none."""
    privilege = Privilege.__members__.get(name.upper())
    if privilege is None:
        raise CallerError(Status.QUERY_PROCESS_ERROR, f"No such privilege {name}")
    return privilege


def no_permission(operation: str) -> CallerError:
    """Return the error (602) for a denied operation."""
    return CallerError(Status.NO_PERMISSION, f"No permissions for this operation {operation}")
