"""Users, roles and privileges as a state without I/O, and password hashing."""

from __future__ import annotations

from iotdb_cluster.auth.grouped_privileges import GroupedPrivilege
from iotdb_cluster.auth.passwords import SALT_BYTES, hash_password, verify_password
from iotdb_cluster.auth.privileges import Privilege
from iotdb_cluster.auth.state import NAME_CHARS_MIN, AuthState

__all__ = [
    "NAME_CHARS_MIN",
    "SALT_BYTES",
    "AuthState",
    "GroupedPrivilege",
    "Privilege",
    "hash_password",
    "verify_password",
]
