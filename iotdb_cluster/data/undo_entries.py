"""The log entries and the stored records by which a data group supports UNDO. They exist since cluster level 11.

`undo` is always the id of a statement's record in the meta state. See docs/design/undo.md.
"""

from __future__ import annotations

from enum import IntEnum
from typing import ClassVar

import msgspec

from iotdb_cluster.data.bodies import Count, EntryBody, EntryKind, EntryScope


class StepKind(IntEnum):
    """What a step of a statement has done. The numbers are stored."""

    DELETE_RANGE = 1
    DELETE_SERIES = 2
    REPLACE_SERIES = 3  # an undo has removed series that were created with another type than the deleted ones
    CHANGE_ATTRIBUTES = 4
    DELETE_ROWS = 5
    CHANGE_CELLS = 6

    @property
    def changes_schema(self) -> bool:
        """Whether the replicas of the schema slot copy something, too."""
        return self in (StepKind.DELETE_SERIES, StepKind.CHANGE_ATTRIBUTES)


class CopyKey(msgspec.Struct, frozen=True, array_like=True):
    """Identifies what one step has removed from one shard or, without a `shard_key`, from the schema."""

    undo: int
    database_id: int
    number: int
    step: int
    shard_key: int | None


class UndoableStep(msgspec.Struct, frozen=True, array_like=True):
    """A step in the ledger of its schema slot. `number` is that of its delete intent or of its table statement."""

    kind: StepKind
    number: int
    step: int = 0
    shard_keys: tuple[int, ...] = ()


class UndoListing(msgspec.Struct, frozen=True, omit_defaults=True):
    """The steps of a statement in one database, oldest first, and the present location of some shards by key."""

    steps: list[UndoableStep]
    slots: dict[int, int]
    generations: dict[int, int]  # without those that are 0
    later_records: list[int] = []  # that have replaced attributes of the statement; since level 12


class ListUndoSteps(EntryBody[UndoListing], frozen=True):
    """An entry that lists the steps of a statement with their shards. For `undo` 0, it lists all shards instead."""

    kind: ClassVar = EntryKind.LIST_UNDO_STEPS
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    uses_directory: ClassVar = True
    undo: Count


class ForgetUndoSteps(EntryBody[None], frozen=True):
    """An entry that removes statements that can no longer be undone from the ledger."""

    kind: ClassVar = EntryKind.FORGET_UNDO_STEPS
    scope: ClassVar = EntryScope.SCHEMA
    needs_request: ClassVar = False
    undos: tuple[Count, ...]


class WatchedShard(msgspec.Struct, frozen=True, array_like=True):
    """A shard in which a statement has written cells. `steps` are the (number, step) of its copies, oldest first."""

    key: int
    slot: int
    generation: int
    steps: list[tuple[int, int]]
    lacks_notes: bool  # some later writes to those cells are not known
    has_own_notes: bool  # the statement is a later write for another one


class ListWatches(EntryBody[list[WatchedShard]], frozen=True):
    """An entry that lists where a statement has written cells, within some (slot, epoch). Since level 12."""

    kind: ClassVar = EntryKind.LIST_WATCHES
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = False
    undo: Count
    slots: tuple[tuple[Count, Count], ...]


class RetractNotes(EntryBody[None], frozen=True):
    """An entry that removes the notes of an undone statement, within some (slot, epoch). Since level 12."""

    kind: ClassVar = EntryKind.RETRACT_NOTES
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = False
    undo: Count
    slots: tuple[tuple[Count, Count], ...]


class ForgetWatches(EntryBody[None], frozen=True):
    """An entry that removes the watches of statements that are undone or final from a group. Since level 12."""

    kind: ClassVar = EntryKind.FORGET_WATCHES
    scope: ClassVar = EntryScope.GROUP
    needs_request: ClassVar = False
    undos: tuple[Count, ...]


class SealDatabase(EntryBody[None], frozen=True):
    """An entry after which a group permanently refuses inserts with these measurements, or without any all inserts."""

    kind: ClassVar = EntryKind.SEAL_DATABASE
    scope: ClassVar = EntryScope.DATABASE
    needs_request: ClassVar = False
    measurements: tuple[str, ...] = ()
