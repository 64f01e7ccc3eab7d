"""Looks up the limits that the configuration sets for each account; see docs/account-limits.md."""

from __future__ import annotations

import math

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.handler import Session


def _is_exempt(node: NodeContext, user: str) -> bool:
    auth = node.meta.state.auth
    if user == auth.administrator:
        return True
    role = node.settings.account_exempt_role
    return bool(role) and auth.password_of(user) is not None and role in auth.roles_of(user)


def latest_time_ms(node: NodeContext, user: str) -> int | None:
    """Return the latest time that an account may write now, or None if there is no limit."""
    lead_ms = node.settings.account_future_ms_max
    return None if not lead_ms or _is_exempt(node, user) else node.world.clock.wall_ms() + lead_ms


def new_devices_max(node: NodeContext, user: str) -> int | None:
    """Return how many devices an account may add to a table or tree database in a day, or None for no limit."""
    limit = node.settings.account_new_devices_max
    return None if not limit or _is_exempt(node, user) else limit


def query_ms_max(node: NodeContext, session: Session) -> float:
    """Return how long a session's query may run in total. Background work, whose sessions have no id, is exempt."""
    limit_ms = node.settings.account_query_ms_max
    return math.inf if not limit_ms or not session.id or _is_exempt(node, session.user) else limit_ms


def query_time_error(limit_ms: float) -> CallerError:
    advice = "select a shorter period or fewer devices, or raise account_max_query_time_ms"
    return CallerError(
        Status.TIME_OUT, f"the query has reached its account's time limit of {limit_ms:.0f} ms: {advice}"
    )
