"""The bodies of entries about slot moves; `docs/design/slot-moves.md` describes the protocol.

In these entries, the epoch of a `SlotRun` is the one under which the target will own the slots.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Annotated, Any, ClassVar, NamedTuple

import msgspec

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import INT64_MAX, SLOTS
from iotdb_cluster.data.bodies import Count, EntryBody, EntryKind, EntryScope, ListBody

type Slot = Annotated[int, msgspec.Meta(ge=0, le=SLOTS - 1)]
type MoveId = Annotated[int, msgspec.Meta(ge=1, le=INT64_MAX)]


class SlotRun(NamedTuple):
    """Consecutive slots that have the same slot epoch. Both ends are included."""

    first: Slot
    last: Slot
    epoch: Annotated[int, msgspec.Meta(ge=1, le=2**32 - 1)]


SlotRuns = tuple[SlotRun, ...]


def runs_of(epochs: Iterable[tuple[int, int]]) -> SlotRuns:
    """Compress (slot, epoch) pairs into runs of consecutive slots with equal epochs."""
    runs: list[list[int]] = []
    for slot, epoch in sorted(epochs):
        if runs and runs[-1][1:] == [slot - 1, epoch]:
            runs[-1][1] = slot
        else:
            runs.append([slot, slot, epoch])
    return tuple(SlotRun(*run) for run in runs)


def slots_in(runs: SlotRuns) -> dict[int, int]:
    """Expand runs of slots into a mapping from slot to epoch."""
    return {slot: epoch for first, last, epoch in runs for slot in range(first, last + 1)}


class ChangedSlots(msgspec.Struct, frozen=True):
    """The number of slots that a decision has given to a group or taken from it."""

    slots: int


class OwnSlots(ListBody[ChangedSlots], frozen=True):
    """An entry that makes this group the owner of slots, following meta's decision at `meta_index`.

    `move` is the move whose imported state the slots take. It is 0, and omitted from the JSON, for slots that start
    empty.
    """

    kind: ClassVar = EntryKind.OWN
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    slots: SlotRuns
    meta_index: Count
    move: Count = 0

    def to_json(self) -> Any:
        return super().to_json()[: 3 if self.move else 2]


class Fence(ListBody[None], frozen=True):
    """An entry that makes the source refuse reads and writes of slots until meta has decided their move."""

    kind: ClassVar = EntryKind.FENCE
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    move: MoveId
    slots: SlotRuns
    meta_index: Count


class ImportPart(ListBody[None], frozen=True):
    """An entry with one part of the source's export for a slot move. `part` counts from 0 up to `parts`.

    `export`, a hash of the complete export, distinguishes it from others. The data follow the JSON as a buffer.
    """

    kind: ClassVar = EntryKind.IMPORT
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    move: MoveId
    slots: SlotRuns
    export: Count
    part: Count
    parts: Count
    data: bytes = b""

    def to_json(self) -> Any:
        return [self.move, self.slots, self.export, self.part, self.parts]

    def with_data(self, buffers: Sequence[memoryview]) -> ImportPart:
        """Return the entry with its data buffer attached. Raises CorruptData if the buffers or the part are invalid."""
        if len(buffers) != 1 or self.part >= self.parts or self.data:
            raise CorruptData(f"part {self.part} of {self.parts} of an import has {len(buffers)} buffers")
        return msgspec.structs.replace(self, data=bytes(buffers[0]))


class MoveReady(ListBody[None], frozen=True):
    """An entry that records that a majority of the target's voters has stored a move's files.

    `checksum` covers their manifests.
    """

    kind: ClassVar = EntryKind.READY
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    move: MoveId
    checksum: Count


class DropSlots(ListBody[ChangedSlots], frozen=True):
    """An entry that deletes fenced slots with all their data, after meta has assigned them to the target."""

    kind: ClassVar = EntryKind.DROP_SLOTS
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    slots: SlotRuns
    meta_index: Count


class DiscardImport(EntryBody[None], frozen=True):
    """An entry that discards the imported state of a cancelled move."""

    kind: ClassVar = EntryKind.DISCARD
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    move: MoveId


class Dissolve(EntryBody[None], frozen=True):
    """An entry that ends a group that owns no slots, so that it accepts none in the future."""

    kind: ClassVar = EntryKind.DISSOLVE
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    meta_index: Count
