"""Finds users who may write data but not create the schema for it. `iotdb doctor` reports them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from iotdb_cluster.auth import GroupedPrivilege
from iotdb_cluster.meta import MetaState
from iotdb_cluster.schema import Glob, split_path


def creation_gaps(state: MetaState) -> list[dict[str, Any]]:
    """Return the users who may write but not create series, with their missing grants and continuous queries."""
    gaps = []
    for user in state.auth.users():
        missing = list(dict.fromkeys(_missing_grants(state, user)))
        if missing:
            queries = [query.name for query in state.continuous.all() if query.user == user]
            gaps.append({"user": user, "missing": missing, "continuous_queries": queries})
    return gaps


def _missing_grants(state: MetaState, user: str) -> Iterator[str]:
    auth = state.auth
    for pattern in auth.granted_patterns(user, GroupedPrivilege.WRITE_DATA):
        if not pattern.endswith(".**"):  # a grant on one series has never allowed creating it
            continue
        if not auth.may_auto_create(user, "CREATE_TIMESERIES", pattern):
            yield f"WRITE_SCHEMA ON {pattern}"
        if state.database_of(pattern) is None and not auth.may_auto_create(user, "SET_STORAGE_GROUP", pattern):
            yield "MANAGE_DATABASE ON root.**"
        glob = Glob.parse(pattern)
        templated = any(glob.touches(split_path(path)) for path in state.templates.paths)
        if templated and not auth.may_auto_create(user, "EXTEND_TEMPLATE", pattern):
            yield "EXTEND_TEMPLATE ON root.**"
