"""Cluster membership: first start, joining, leaving, and the replica sets that follow from it."""

from __future__ import annotations

from iotdb_cluster.cluster.membership.assembly import Membership
from iotdb_cluster.cluster.membership.reconcilers import pending_slot_decisions

__all__ = [
    "Membership",
    "pending_slot_decisions",
]
