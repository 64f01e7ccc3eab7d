"""The bodies of entries about slot moves; `docs/design/slot-moves.md` describes the protocol.

A *run* is (first slot, last slot, epoch), both ends included. In entries about a move the epoch is the one under which
the target will own the slots.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Annotated, Any, ClassVar, TypeAlias

import msgspec

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import INT64_MAX, SLOTS
from iotdb_cluster.data.bodies import Body, Count, Kind, ListBody

Slot: TypeAlias = Annotated[int, msgspec.Meta(ge=0, le=SLOTS - 1)]
Runs: TypeAlias = tuple[tuple[Slot, Slot, Annotated[int, msgspec.Meta(ge=1, le=2**32 - 1)]], ...]
MoveId: TypeAlias = Annotated[int, msgspec.Meta(ge=1, le=INT64_MAX)]


def runs_of(epochs: Iterable[tuple[int, int]]) -> Runs:
    """(slot, epoch) pairs as runs: consecutive slots with equal epochs form one run."""
    runs: list[tuple[int, int, int]] = []
    for slot, epoch in sorted(epochs):
        if runs and runs[-1][1] == slot - 1 and runs[-1][2] == epoch:
            runs[-1] = (runs[-1][0], slot, epoch)
        else:
            runs.append((slot, slot, epoch))
    return tuple(runs)


def slots_in(runs: Runs) -> dict[int, int]:
    """The epoch of each slot in the runs."""
    return {slot: epoch for first, last, epoch in runs for slot in range(first, last + 1)}


class Own(ListBody, frozen=True):
    """This group owns these slots, each under its epoch, by meta's decision at `meta_index`.

    `move` brings them, with the state imported for it. It is 0, and left out of the JSON, for slots that start empty.
    """

    kind: ClassVar = Kind.OWN
    slots: Runs
    meta_index: Count
    move: Count = 0

    def to_json(self) -> Any:
        return super().to_json()[: 3 if self.move else 2]


class Fence(ListBody, frozen=True):
    """Refuse reads and writes of these slots in the source, from this entry until meta has decided the move."""

    kind: ClassVar = Kind.FENCE
    move: MoveId
    slots: Runs
    meta_index: Count


class Import(ListBody, frozen=True):
    """Part `part` (from 0) of `parts` of the source's export for a move of `slots`.

    `export`, a hash of the complete export, distinguishes it from others. The data follow the JSON as a buffer.
    """

    kind: ClassVar = Kind.IMPORT
    move: MoveId
    slots: Runs
    export: Count
    part: Count
    parts: Count
    data: bytes = b""

    def to_json(self) -> Any:
        return [self.move, self.slots, self.export, self.part, self.parts]

    def with_data(self, buffers: Sequence[memoryview]) -> Import:
        """CorruptData if the buffers do not fit the part."""
        if len(buffers) != 1 or self.part >= self.parts or self.data:
            raise CorruptData(f"part {self.part} of {self.parts} of an import has {len(buffers)} buffers")
        return msgspec.structs.replace(self, data=bytes(buffers[0]))


class Ready(ListBody, frozen=True):
    """A majority of the target's voters has durable files whose manifests have this checksum."""

    kind: ClassVar = Kind.READY
    move: MoveId
    checksum: Count


class DropSlots(ListBody, frozen=True):
    """Delete the fenced slots with all data: meta has decided in favour of the target."""

    kind: ClassVar = Kind.DROP_SLOTS
    slots: Runs
    meta_index: Count


class Discard(Body, frozen=True):
    """Forget what was imported for a move that was cancelled."""

    kind: ClassVar = Kind.DISCARD
    move: MoveId


class Dissolve(Body, frozen=True):
    """End the group, which owns no slots: it accepts no slots any more."""

    kind: ClassVar = Kind.DISSOLVE
    meta_index: Count
