"""What had expired or frozen when the statements ran that can still be undone. Since cluster level 12.

Passing time needs no record. This history has the jumps: shorter TTLs, FREEZE BEFORE, and new views. Each entry has
the log index of a jump, and what applied before it. See docs/design/frozen-windows.md.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import reduce
from typing import Any, NamedTuple

import msgspec

from iotdb_cluster.common.cutoffs import Cutoffs, TagPath
from iotdb_cluster.meta.ttl_policies import TtlPolicy

JUMPS_MAX = 2_000  # of one database or view; beyond that, the oldest statements get the state after the first jump


class Moment(NamedTuple):
    """A position in the meta log, and its wall-clock time."""

    log_index: int
    time_ms: int


class FreezingHistory(msgspec.Struct, omit_defaults=True):
    """The earlier `ttls` by database id, and by view id the earlier stored `cutoffs` and when each was `created`."""

    ttls: dict[int, list[tuple[int, list[Any]]]] = {}
    cutoffs: dict[int, list[tuple[int, tuple[tuple[TagPath, int], ...]]]] = {}
    created: dict[int, Moment] = {}

    def __bool__(self) -> bool:
        return bool(self.ttls or self.cutoffs or self.created)

    def ttls_since(self, index: int, database_id: int, current: TtlPolicy) -> TtlPolicy:
        """Return the longest TTLs that a database has had since a log index."""
        earlier = (TtlPolicy.load(policy) for jump, policy in self.ttls.get(database_id, ()) if jump > index)
        return reduce(TtlPolicy.longer, earlier, current)

    def cutoffs_since(self, index: int, view_id: int, current: Cutoffs) -> Cutoffs:
        """Return the earliest stored cutoffs that a view has had since a log index, apart from expiry."""
        earlier = (Cutoffs(dict(cutoffs)) for jump, cutoffs in self.cutoffs.get(view_id, ()) if jump > index)
        return reduce(Cutoffs.__and__, earlier, current)

    def add_ttls(self, index: int, last_undo: int, database_id: int, before: TtlPolicy) -> None:
        """Record the TTLs before a jump. `last_undo` is the id of the latest statement that can be undone."""
        jumps = self.ttls.setdefault(database_id, [])
        _add(jumps, (index, before.dump()), last_undo, lambda older: before.longer(TtlPolicy.load(older)).dump())

    def add_cutoffs(self, index: int, last_undo: int, view_id: int, before: Cutoffs) -> None:
        """Record the stored cutoffs of a view before a jump."""

        def merged(older: tuple[tuple[TagPath, int], ...]) -> tuple[tuple[TagPath, int], ...]:
            return tuple((before & Cutoffs(dict(older))).by_path.items())

        _add(self.cutoffs.setdefault(view_id, []), (index, tuple(before.by_path.items())), last_undo, merged)

    def forget_before(self, index: float) -> None:
        """Drop the jumps before the oldest statement that can be undone."""
        self.ttls = _after(self.ttls, index)
        self.cutoffs = _after(self.cutoffs, index)
        self.created = {view_id: moment for view_id, moment in self.created.items() if moment.log_index > index}


def _add[T](jumps: list[tuple[int, T]], jump: tuple[int, T], last_undo: int, merge: Callable[[T], T]) -> None:
    if jumps and jumps[-1][0] > last_undo:  # no statement lies between the two
        jumps[-1] = jumps[-1][0], merge(jumps[-1][1])
    else:
        jumps[:] = [*jumps, jump][-JUMPS_MAX:]


def _after[T](jumps: dict[int, list[tuple[int, T]]], index: float) -> dict[int, list[tuple[int, T]]]:
    return {key: kept for key, own in jumps.items() if (kept := [jump for jump in own if jump[0] > index])}
