"""Looks up the limits that the configuration sets for each account; see docs/account-limits.md."""

from __future__ import annotations

from iotdb_cluster.cluster.replicas import NodeContext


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


def query_ms_max(node: NodeContext, user: str) -> int | None:
    """Return how long a query of an account may run, or None if only its own timeout applies."""
    limit_ms = node.settings.account_query_ms_max
    return None if not limit_ms or _is_exempt(node, user) else limit_ms
