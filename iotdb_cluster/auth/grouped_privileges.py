"""The privileges of Apache IoTDB 1.3 and later, each of which groups several single privileges of 0.12.

They are granted on path patterns, optionally with the grant option, and are stored next to the 0.12 grants. Both kinds
apply to every session: an operation is allowed if either kind allows it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum
from itertools import accumulate
from typing import Any

from iotdb_cluster.auth.grant_sizes import text_bytes
from iotdb_cluster.auth.privileges import OPERATION_PRIVILEGES, Privilege
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.schema.globs import Glob
from iotdb_cluster.schema.paths import split_path
from iotdb_cluster.schema.series_filter import GRANTS_CACHED_MAX

EVERYWHERE = "root.**"


class GroupedPrivilege(StrEnum):
    """A privilege of IoTDB 1.3+, in listing order. The last four apply to paths; the others are global (`root.**`)."""

    MANAGE_USER = "MANAGE_USER"
    MANAGE_ROLE = "MANAGE_ROLE"
    USE_TRIGGER = "USE_TRIGGER"
    USE_UDF = "USE_UDF"
    USE_CQ = "USE_CQ"
    USE_PIPE = "USE_PIPE"
    USE_MODEL = "USE_MODEL"
    EXTEND_TEMPLATE = "EXTEND_TEMPLATE"
    MANAGE_DATABASE = "MANAGE_DATABASE"
    MAINTAIN = "MAINTAIN"
    READ_DATA = "READ_DATA"
    WRITE_DATA = "WRITE_DATA"
    READ_SCHEMA = "READ_SCHEMA"
    WRITE_SCHEMA = "WRITE_SCHEMA"


_G, _P = GroupedPrivilege, Privilege
PATH_SCOPED = (_G.READ_DATA, _G.WRITE_DATA, _G.READ_SCHEMA, _G.WRITE_SCHEMA)
_SECURITY = (_G.MANAGE_USER, _G.MANAGE_ROLE)
# Keywords of GRANT and REVOKE that name several privileges at once.
SHORTHANDS = {
    "READ": (_G.READ_DATA, _G.READ_SCHEMA),
    "WRITE": (_G.WRITE_DATA, _G.WRITE_SCHEMA),
    "SECURITY": _SECURITY,
    "SYSTEM": tuple(privilege for privilege in GroupedPrivilege if privilege not in (*PATH_SCOPED, *_SECURITY)),
    "ALL": tuple(GroupedPrivilege),
}
# The 0.12 privileges in each group. This decides how they are listed and revoked, and what the group allows.
GROUP_MEMBERS: dict[GroupedPrivilege, tuple[Privilege, ...]] = {
    _G.READ_DATA: (_P.READ_TIMESERIES,),
    _G.WRITE_DATA: (_P.INSERT_TIMESERIES, _P.UPDATE_TIMESERIES),
    _G.WRITE_SCHEMA: (_P.CREATE_TIMESERIES, _P.DELETE_TIMESERIES),
    _G.MANAGE_DATABASE: (_P.SET_STORAGE_GROUP,),
    _G.MANAGE_USER: (
        *(_P.CREATE_USER, _P.DELETE_USER, _P.MODIFY_PASSWORD, _P.LIST_USER),
        *(_P.GRANT_USER_PRIVILEGE, _P.REVOKE_USER_PRIVILEGE),
    ),
    _G.MANAGE_ROLE: (
        *(_P.CREATE_ROLE, _P.DELETE_ROLE, _P.LIST_ROLE, _P.GRANT_USER_ROLE, _P.REVOKE_USER_ROLE),
        *(_P.GRANT_ROLE_PRIVILEGE, _P.REVOKE_ROLE_PRIVILEGE),
    ),
    _G.USE_TRIGGER: (_P.CREATE_TRIGGER, _P.DROP_TRIGGER, _P.START_TRIGGER, _P.STOP_TRIGGER),
    _G.USE_UDF: (_P.CREATE_FUNCTION, _P.DROP_FUNCTION),
}
GROUP_OF = {member: group for group, members in GROUP_MEMBERS.items() for member in members}
# No grouped privilege allows these operations: they require the grant option on the privilege concerned.
_GRANT_OPERATIONS = ("GRANT_USER_PRIVILEGE", "REVOKE_USER_PRIVILEGE", "GRANT_ROLE_PRIVILEGE", "REVOKE_ROLE_PRIVILEGE")
# The privilege that allows each operation, by the operation's name in error messages. No grouped privilege allows an
# operation that is not listed.
OPERATIONS: dict[str, GroupedPrivilege] = {
    **{
        operation: GROUP_OF[single]
        for operation, single in OPERATION_PRIVILEGES.items()
        if single in GROUP_OF and operation not in _GRANT_OPERATIONS
    },
    "DELETE": _G.WRITE_DATA,
    **dict.fromkeys(("ALTER_TIMESERIES", "CREATE_MULTI_TIMESERIES", "TTL"), _G.WRITE_SCHEMA),
    **dict.fromkeys(("DELETE_STORAGE_GROUP", "ALTER_DATABASE"), _G.MANAGE_DATABASE),
    **dict.fromkeys(("CREATE_CONTINUOUS_QUERY", "DROP_CONTINUOUS_QUERY", "SHOW_CONTINUOUS_QUERIES"), _G.USE_CQ),
    **dict.fromkeys(("EXTEND_TEMPLATE", "SHOW_TEMPLATES"), _G.EXTEND_TEMPLATE),
    **dict.fromkeys(("FLUSH", "MERGE", "FULL_MERGE", "CLEAR_CACHE", "KILL", "SHOW_NODES"), _G.MAINTAIN),
    **dict.fromkeys(("MANAGE_MQTT_RULES", "MONITOR_LINKS", "SET_SYSTEM_MODE", "LOAD_CONFIGURATION"), _G.MAINTAIN),
    "LIST_USER_ROLES": _G.MANAGE_ROLE,
    "LIST_ROLE_USERS": _G.MANAGE_USER,
}
_IMPLIED_BY = {_G.READ_DATA: (_G.READ_DATA, _G.WRITE_DATA), _G.READ_SCHEMA: (_G.READ_SCHEMA, _G.WRITE_SCHEMA)}
_parse_glob = cached("granted_patterns", GRANTS_CACHED_MAX)(Glob.parse)


def implying_privileges(privilege: GroupedPrivilege) -> tuple[GroupedPrivilege, ...]:
    """Return the privileges that imply `privilege`, itself included. Write access implies read access."""
    return _IMPLIED_BY.get(privilege, (privilege,))


def covering_patterns(nodes: Sequence[str]) -> tuple[str, ...]:
    """Return the patterns on which a grant covers a path or pattern. A granted one is literal or ends in `**`."""
    *ancestors, path = accumulate(nodes, "{}.{}".format)
    return path, *(f"{ancestor}.**" for ancestor in ancestors)


class PatternGrants:
    """The grouped privileges of one user or role, by path pattern, each with its grant option."""

    def __init__(self) -> None:
        self._paths: dict[str, dict[GroupedPrivilege, bool]] = {}
        self.size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._paths)

    def covers(self, privilege: GroupedPrivilege, nodes: Sequence[str], *, to_grant: bool = False) -> bool:
        """Return whether the privilege, or with `to_grant` its grant option, covers the path or pattern `nodes`."""
        sufficient = (privilege,) if to_grant else implying_privileges(privilege)
        candidates = covering_patterns(nodes)
        return any(
            name in granted and (granted[name] or not to_grant)
            for granted in filter(None, map(self._paths.get, candidates))
            for name in sufficient
        )

    def patterns(self, privilege: GroupedPrivilege) -> set[str]:
        """Return the patterns on which the privilege, or one that implies it, is granted."""
        sufficient = set(implying_privileges(privilege))
        return {path for path, granted in self._paths.items() if not sufficient.isdisjoint(granted)}

    def option_of(self, privilege: GroupedPrivilege, path: str) -> bool | None:
        """Return whether the grant on exactly this pattern has the grant option, or None if there is none."""
        return self._paths.get(path, {}).get(privilege)

    def paths_within(self, privilege: GroupedPrivilege, path: str) -> list[str]:
        """Return the patterns within the pattern `path` on which the privilege is granted."""
        glob = _parse_glob(path)
        return [own for own, granted in self._paths.items() if privilege in granted and glob.matches(split_path(own))]

    def store(self, privilege: GroupedPrivilege, path: str, option: bool | None) -> None:
        """Set the grant on exactly this pattern, or remove it if `option` is None."""
        if path not in self._paths:
            self.size_bytes += text_bytes([path])
        granted = self._paths.setdefault(path, {})
        if option is not None:
            granted[privilege] = option
            return
        granted.pop(privilege, None)
        if not granted:
            del self._paths[path]
            self.size_bytes -= text_bytes([path])

    def rows(self) -> list[tuple[str, str, bool]]:
        """Return (path, privilege, grant option) for each grant, in listing order."""
        order = list(GroupedPrivilege)
        return [
            (path, privilege.value, option)
            for path, granted in sorted(self._paths.items())
            for privilege, option in sorted(granted.items(), key=lambda grant: order.index(grant[0]))
        ]

    def dump(self) -> list[Any]:
        return [list(row) for row in self.rows()]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> PatternGrants:
        grants = cls()
        for path, privilege, option in dumped:
            grants.store(GroupedPrivilege(privilege), path, option)
        return grants


def parse_privileges(words: Sequence[str], paths: Sequence[str], grant: bool = True) -> tuple[GroupedPrivilege, ...]:
    """Return the privileges that the keywords of a GRANT or REVOKE name. Raise CallerError 401 for an unknown one.

    Global privileges can only be granted on `root.**`, and a granted pattern may only have a wildcard `**` at its end.
    """
    for word in words:
        if word not in SHORTHANDS and word not in GroupedPrivilege.__members__:
            valid_names = ", ".join((*SHORTHANDS, *GroupedPrivilege))
            raise CallerError(Status.SQL_PARSE_ERROR, f"unknown privilege {word}; valid privileges are {valid_names}")
    privileges: dict[GroupedPrivilege, None] = {}
    for word in words:
        expanded = SHORTHANDS[word] if word in SHORTHANDS else (GroupedPrivilege(word),)
        if any(privilege not in PATH_SCOPED for privilege in expanded) and any(path != EVERYWHERE for path in paths):
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"[{word}] can only be set on path: {EVERYWHERE}")
        privileges |= dict.fromkeys(expanded)
    for path in paths if grant else ():
        if "*" in path.removesuffix(".**"):
            text = f"Illegal pattern path: {path}, only pattern path that end with ** are supported."
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
    return tuple(privileges)


HAS_ROLE = 806
LACKS_ROLE = 807
# By message, the 1.0+ status codes of errors that share the code 411 in 0.12.
_CODES = (
    ("No such user", 804),
    ("No such role", 808),
    ("already has role", HAS_ROLE),
    ("does not have role", LACKS_ROLE),
    ("size must be", 303),
    ("cannot contain", 303),
    ("does not have", 811),
)


def no_grouped_permission(operation: str, path: str) -> CallerError:
    """Return the error for a denied operation, naming the grouped privilege that it needs."""
    privilege = OPERATIONS.get(operation)
    if privilege is None:
        return CallerError(Status.NO_PERMISSION, "Only the admin user can perform this operation")
    path_suffix = f" on [{path}]" if privilege in PATH_SCOPED else ""
    message = f"No permissions for this operation, please add privilege {privilege}{path_suffix}"
    return CallerError(Status.NO_PERMISSION, message)


def detailed_code(message: str) -> int:
    """Return the 1.0+ status code for an error about users or roles, or 0 if it has no code of its own."""
    if message.endswith(("already exists", "does not exist")):
        user = message.startswith("User ")
        return (805 if user else 809) if message.endswith("already exists") else (804 if user else 808)
    return next((code for text, code in _CODES if text in message), 0)
