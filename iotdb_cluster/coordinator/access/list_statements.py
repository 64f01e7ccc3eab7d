"""Builds the results of the LIST statements for users, roles and privileges from the meta state."""

from __future__ import annotations

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.grouped_privileges import detailed_code, no_grouped_permission
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.coordinator.buffered_result import LiteralResult
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.sql.ast.statements import (
    ListRolePrivileges,
    ListRoles,
    ListRolesOfUser,
    ListUserPrivileges,
    ListUsers,
    ListUsersOfRole,
    Statement,
)
from iotdb_cluster.sql.names import display_path


def list_result(auth: AuthState, user: str, statement: Statement, dialect: Dialect) -> LiteralResult:
    """Return the result of a LIST statement. Raises CallerError for a user or role that does not exist.

    A user without the privilege gets an error in dialects with grouped privileges, and otherwise no rows.
    """
    if dialect.grouped_privileges:
        return _grouped_result(auth, user, statement)
    operation = statement.operation
    may_list_users = auth.permits(user, "LIST_USER")
    may_list_roles = auth.permits(user, "LIST_ROLE")
    if isinstance(statement, ListUsers):
        return LiteralResult(["user"], [[name] for name in auth.users()] if may_list_users else [], operation)
    if isinstance(statement, ListRoles):
        return LiteralResult(["role"], [[name] for name in auth.roles()] if may_list_roles else [], operation)
    if isinstance(statement, ListRolesOfUser):
        allowed = may_list_users or statement.user == user
        return LiteralResult(["role"], [[name] for name in auth.roles_of(statement.user)] if allowed else [], operation)
    if isinstance(statement, ListUsersOfRole):
        return LiteralResult(
            ["user"], [[name] for name in auth.users_of(statement.role)] if may_list_roles else [], operation
        )
    if isinstance(statement, ListUserPrivileges):
        allowed = may_list_users or statement.user == user
        rows = auth.user_privileges(statement.user, statement.path) if allowed else []
        return LiteralResult(
            ["role", "privilege"], [[role, _format_privileges(text, dialect)] for role, text in rows], operation
        )
    if isinstance(statement, ListRolePrivileges):
        rows_of_role = auth.role_privileges(statement.role, statement.path) if may_list_roles else []
        return LiteralResult(["privilege"], [[_format_privileges(text, dialect)] for text in rows_of_role], operation)
    raise CallerError(Status.UNSUPPORTED_OPERATION, f"{operation} is not supported by this server")


def _format_privileges(text: str, dialect: Dialect) -> str:
    """Format a "path : privileges" line for the dialect; 0.13+ shows the path as a pattern."""
    path, _, names = text.partition(" : ")
    return text if not dialect.exact_patterns or path.endswith(".**") else f"{path}.** : {names}"


_PRIVILEGE_COLUMNS = ("Role", "Path", "Privileges", "GrantOption")


def _grouped_result(auth: AuthState, user: str, statement: Statement) -> LiteralResult:
    """Return the result of a LIST statement for a dialect with grouped privileges."""
    operation = statement.operation
    is_about_self = isinstance(statement, ListUserPrivileges | ListRolesOfUser) and statement.user == user
    is_about_self |= isinstance(statement, ListRolePrivileges) and statement.role in auth.roles_of(user)
    if not is_about_self and not auth.permits(user, operation):
        raise no_grouped_permission(operation, "")
    try:
        if isinstance(statement, ListUserPrivileges | ListRolePrivileges):
            is_role = isinstance(statement, ListRolePrivileges)
            rows = auth.grouped_rows(
                statement.role if isinstance(statement, ListRolePrivileges) else statement.user, is_role
            )
            display_rows = [[role, display_path(path), *rest] for role, path, *rest in rows]
            types = (DataType.TEXT, DataType.TEXT, DataType.TEXT, DataType.BOOLEAN)
            return LiteralResult(_PRIVILEGE_COLUMNS, display_rows, operation, types)
        if isinstance(statement, ListUsers | ListUsersOfRole):
            names = auth.users() if isinstance(statement, ListUsers) else auth.users_of(statement.role)
            return LiteralResult(["User"], [[name] for name in names], operation)
        if isinstance(statement, ListRoles | ListRolesOfUser):
            names = auth.roles() if isinstance(statement, ListRoles) else auth.roles_of(statement.user)
            return LiteralResult(["Role"], [[name] for name in names], operation)
    except CallerError as error:
        raise CallerError(error.code, error.message, detailed_code=detailed_code(error.message)) from None
    raise CallerError(Status.UNSUPPORTED_OPERATION, f"{operation} is not supported by this server")
