"""The ledger of a schema slot: which copies each statement has caused, so that an undo can tell if one is missing."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Any

import msgspec

from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.data.statement_steps import AttributeChanges
from iotdb_cluster.data.undo_attributes import AttributeWatches
from iotdb_cluster.data.undo_entries import CopyKey, UndoableStep
from iotdb_cluster.data.undo_queue import SeriesBefore, UndoQueue


@dataclass(slots=True)
class UndoLedger:
    """The steps of the statements that can be undone, by the id of their record in the meta state."""

    steps: dict[int, list[UndoableStep]] = field(default_factory=dict)
    attributes: AttributeWatches = field(default_factory=AttributeWatches)  # stored beside the steps
    # What the current entry has replaced in the schema. It is not stored.
    _replaced: list[tuple[int, UndoableStep, SeriesBefore | AttributeChanges]] = field(
        default_factory=list, compare=False
    )

    def add(self, undo: int, step: UndoableStep, old: SeriesBefore | AttributeChanges | None = None) -> None:
        self.steps.setdefault(undo, []).append(step)
        if old is not None:
            self._replaced.append((undo, step, old))

    def queue_copies(self, database_id: int, queue: UndoQueue) -> None:
        """Pass on what the current entry has replaced in the schema."""
        while self._replaced:
            undo, step, old = self._replaced.pop()
            queue.add(CopyKey(undo, database_id, step.number, step.step, None), old)

    def forget(self, undos: Collection[int]) -> None:
        self.attributes.forget(set(undos))
        for undo in undos:
            self.steps.pop(undo, None)

    def to_json(self) -> Any:
        return msgspec.to_builtins(sorted(self.steps.items()))

    @classmethod
    def from_json(cls, value: Any) -> UndoLedger:
        return cls(dict(convert_json(value, list[tuple[int, list[UndoableStep]]])))
