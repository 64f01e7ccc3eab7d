"""The grammar rules of users, roles, privileges, administration and unsupported statements."""

from __future__ import annotations

from typing import Any

from lark.lexer import Token
from msgspec import structs

from iotdb_cluster.common.drop_behavior import DropBehavior
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.sql.ast import statements as st
from iotdb_cluster.sql.ast.show import ShowSystem
from iotdb_cluster.sql.ast.statements import ChangePrivileges
from iotdb_cluster.sql.names import IDENTIFIER, unquote
from iotdb_cluster.sql.rules.common import check_names, raise_syntax_error
from iotdb_cluster.sql.source import SOURCE, USE_TABLE_SESSION

NAME_CHARS_MIN = 4
_ID_DIGITS_MAX = 20  # a longer number is not the id of a query
_JAVA_STATEMENTS = {
    "CREATE FUNCTION": st.CreateFunction(),
    "DROP FUNCTION": st.DropFunction(""),
    "CREATE TRIGGER": st.CreateTrigger(),
    "DROP TRIGGER": st.DropTrigger(),
    "START TRIGGER": st.StartTrigger(),
    "STOP TRIGGER": st.StopTrigger(),
}
# The operation, the last keyword of its statements, and what to do instead.
_UNSUPPORTED = (
    ("PIPE", "PIPE PIPEPLUGIN", "export the data, or copy it with a client"),
    ("TOPIC", "TOPIC SUBSCRIPTION", "poll for new points with a query"),
    ("MODEL", "MODEL INFERENCE", "run models in a client"),
    ("REGION", "REGION DATANODE CONFIGNODE AINODE", "use iotdb nodetool to manage nodes and their data"),
    ("REPAIR_DATA", "DATA", "corrupt data is repaired automatically"),
    ("SET_CONFIGURATION", "CONFIGURATION", "change the property file, then LOAD CONFIGURATION"),
    ("QUOTA", "QUOTA", "this server has no quotas"),
)


def _new_credential(word: Token, noun: str) -> str:
    """Unquote a new user name, role name or password. Raises CallerError if it is too short or has white space."""
    text = unquote(word)
    if len(text) < NAME_CHARS_MIN:
        message = f"The length of name or password must be greater than or equal to {NAME_CHARS_MIN}"
        raise CallerError(Status.ILLEGAL_PARAMETER, f"{message}: choose a longer {noun}")
    if any(map(str.isspace, text)):
        raise CallerError(
            Status.ILLEGAL_PARAMETER, f"The name or password cannot contain spaces: choose another {noun}"
        )
    return text


class AccountRules:
    """The grammar rules of statements on users, roles and privileges."""

    def create_user(self, name: Token, password: Token) -> st.CreateUser:
        check_names(name, description=IDENTIFIER)
        return st.CreateUser(_new_credential(name, "user name"), _new_credential(password, "password"))

    def drop_user(self, name: Token, behavior: DropBehavior) -> st.DropUser:
        return st.DropUser(unquote(name), behavior)

    def alter_user(self, name: Token, password: Token) -> st.AlterUser:
        return st.AlterUser(unquote(name), _new_credential(password, "password"))

    def create_role(self, name: Token) -> st.CreateRole:
        check_names(name, description=IDENTIFIER)
        return st.CreateRole(_new_credential(name, "role name"))

    def drop_role(self, name: Token, behavior: DropBehavior) -> st.DropRole:
        return st.DropRole(unquote(name), behavior)

    def drop_behavior(self, *words: Token) -> DropBehavior:
        return DropBehavior.of(*words)

    def holder(self, kind: Token, name: Token) -> tuple[bool, str]:
        return kind.upper() == "ROLE", unquote(name)

    def option_to_grant(self, *_: Token) -> bool:
        return True

    def _change(self, grant: bool, parts: tuple[Any, ...]) -> ChangePrivileges:
        words = [part for part in parts if isinstance(part, Token)]
        paths = [part for part in parts if isinstance(part, str) and not isinstance(part, Token)]
        is_role, name = next(part for part in parts if isinstance(part, tuple))
        names = tuple(word.upper() for word in words)
        self._check_holder(name)
        return ChangePrivileges(grant, is_role, name, names, tuple(paths), any(part is True for part in parts))

    def grant(self, *parts: Any) -> ChangePrivileges:
        return self._change(True, parts)

    def revoke(self, *parts: Any) -> ChangePrivileges:
        return structs.replace(self._change(False, parts[:-1]), behavior=parts[-1])

    @staticmethod
    def _legacy_path(path: str) -> str:
        """Return a 0.13 grant's path without its `.**`, since such grants always cover everything below the path."""
        if not SOURCE.get().grammar.legacy_keywords:
            raise_syntax_error()
        return path.removesuffix(".**")

    def _legacy_change(self, grant: bool, holder: tuple[bool, str], *parts: str) -> st.PrivilegeChange:
        *names, path = parts
        return st.PrivilegeChange(grant, *holder, tuple(map(unquote, names)), self._legacy_path(path))

    def older_grant(self, *parts: Any) -> st.PrivilegeChange:
        return self._legacy_change(True, *parts)

    def older_revoke(self, *parts: Any) -> st.PrivilegeChange:
        return self._legacy_change(False, *parts)

    def older_list(self, holder: tuple[bool, str], path: str) -> st.ListRolePrivileges | st.ListUserPrivileges:
        is_role, name = holder
        prefix = self._legacy_path(path)
        return st.ListRolePrivileges(name, prefix) if is_role else st.ListUserPrivileges(name, prefix)

    @staticmethod
    def _check_holder(user: str) -> None:
        """Reject `root` as the holder in a GRANT or REVOKE with a syntax error, except in older dialects."""
        if user == "root" and not SOURCE.get().grammar.legacy_keywords:
            raise_syntax_error()

    def force(self, *words: Token) -> bool:
        return bool(words)

    def grant_role(self, role: Token, user: Token, is_forced: bool) -> st.GrantRoleToUser:
        self._check_holder(unquote(user))
        return st.GrantRoleToUser(unquote(role), unquote(user), not SOURCE.get().grammar.legacy_keywords, is_forced)

    def revoke_role(self, role: Token, user: Token, behavior: DropBehavior) -> st.RevokeRoleFromUser:
        self._check_holder(unquote(user))
        is_repeatable = not SOURCE.get().grammar.legacy_keywords
        return st.RevokeRoleFromUser(unquote(role), unquote(user), is_repeatable, behavior)

    def list_users(self, role: Token | None = None) -> st.ListUsers | st.ListUsersOfRole:
        return st.ListUsers() if role is None else st.ListUsersOfRole(unquote(role))

    def list_roles(self, user: Token | None = None) -> st.ListRoles | st.ListRolesOfUser:
        return st.ListRoles() if user is None else st.ListRolesOfUser(unquote(user))

    def list_privileges(self, holder: tuple[bool, str]) -> st.ListRolePrivileges | st.ListUserPrivileges:
        is_role, name = holder
        return st.ListRolePrivileges(name) if is_role else st.ListUserPrivileges(name)


class SystemRules:
    """The grammar rules of administrative statements, and of features that this server does not support."""

    def flush(self, *parts: str) -> st.Flush:
        sequence = next((part.type == "TRUE" for part in parts if isinstance(part, Token)), None)
        return st.Flush(tuple(part for part in parts if not isinstance(part, Token)), sequence)

    def clear_cache(self) -> st.ClearCache:
        return st.ClearCache()

    def readonly(self, _: Token) -> bool:
        return True

    def running(self, _: Token) -> bool:
        return False

    def set_system(self, read_only: bool) -> st.SetSystemMode:
        return st.SetSystemMode(read_only)

    def kill(self, query: Token | None = None) -> st.Kill:
        if query is None:
            return st.Kill()
        text = unquote(query)
        return st.Kill(int(text) if text.isdecimal() and len(text) <= _ID_DIGITS_MAX else text)

    def here(self, *_: Token) -> bool:
        return True

    def load_configuration(self, is_local: bool = False) -> st.LoadConfiguration:
        return st.LoadConfiguration(on_each_node=not is_local)

    def load_files(self, *_: Token) -> st.LoadFiles:
        return st.LoadFiles()

    def java_statement(self, *words: Token) -> st.Statement:
        return _JAVA_STATEMENTS[f"{words[0]} {words[-2]}".upper()]

    def unsupported(self, *words: Token) -> st.Unsupported:
        subject = words[-2].upper()
        if subject == "VIEW":
            text = f"View is not supported: use the source series, or a view over tables. {USE_TABLE_SESSION}"
            return st.Unsupported("CREATE_VIEW", Status.INTERNAL_SERVER_ERROR, text)
        name, advice = next((name, advice) for name, subjects, advice in _UNSUPPORTED if subject in subjects.split())
        text = f"{name.replace('_', ' ')} is not supported: {advice}"
        return st.Unsupported(name, Status.UNSUPPORTED_OPERATION, text)

    def drop_view(self, *paths: str) -> st.Unsupported:
        return st.Unsupported("DROP_VIEW", Status.TIMESERIES_NOT_EXIST, f"View [{', '.join(paths)}] does not exist")

    def show_view(self, *_: Any) -> ShowSystem:
        return ShowSystem("view")
