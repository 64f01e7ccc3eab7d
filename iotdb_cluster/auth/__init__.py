"""Users, roles and privileges: pure state, and the hashing of passwords."""

from __future__ import annotations

from iotdb_cluster.auth.grouped_privileges import (
    GroupedPrivilege,
    detailed_code,
    named_privileges,
    no_grouped_permission,
)
from iotdb_cluster.auth.passwords import SALT_BYTES, VerifiedPasswords, check_password, hash_password, verify_password
from iotdb_cluster.auth.privileges import OPEN_OPERATIONS, Privilege, no_permission, privilege_of
from iotdb_cluster.auth.state import NAME_CHARS_MIN, AuthState

__all__ = [
    "NAME_CHARS_MIN",
    "OPEN_OPERATIONS",
    "SALT_BYTES",
    "AuthState",
    "GroupedPrivilege",
    "Privilege",
    "VerifiedPasswords",
    "check_password",
    "detailed_code",
    "hash_password",
    "named_privileges",
    "no_grouped_permission",
    "no_permission",
    "privilege_of",
    "verify_password",
]
