"""The call that compares the rows of a load with the stored ones. It exists since level 12."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.cluster.transport.methods import PeerMessage, PeerMethod, WithBuffers


class CompareLoad(WithBuffers, frozen=True):
    """Rows for some shards, each given as (key, slot, slot epoch). The one buffer has a block for each, in order.

    Blocks with the remainders of their times are searched for collisions.
    """

    group: int
    database_id: int
    shards: Sequence[tuple[int, int, int]]
    finds_changes: bool


class LoadConflicts(PeerMessage, frozen=True, omit_defaults=True):
    """What rows would do to stored values. `collision` has the numbers of a block and of a row that collides."""

    changes_values: bool = False
    collision: tuple[int, int] | None = None


COMPARE_LOAD = PeerMethod(
    "compare load", CompareLoad, LoadConflicts, read=True, needs=lambda flags: flags.collision_checks
)
