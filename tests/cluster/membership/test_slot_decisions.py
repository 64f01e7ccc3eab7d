"""The slot decisions that a data group still has to log, also when it is several decisions behind the meta group."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from iotdb_cluster.cluster.membership.reconcilers import pending_slot_decisions
from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.entries import EntryHeader, encode
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.handoff import SlotExport
from iotdb_cluster.data.moves import DiscardImport, DropSlots, Fence, ImportPart, MoveReady, OwnSlots, runs_of
from iotdb_cluster.data.state import DataGroupState
from iotdb_cluster.partition.table import PartitionTable
from tests.simulator.disk import SimulatedDisk

A, B, C = 1, 2, 3


class Trial:
    """A test setup of one data group, B, with its log and the meta group's table of slot owners."""

    def __init__(self) -> None:
        self.data = DataGroup.open(B, SimulatedDisk(), "/data/group-2-1-1")
        self.table = PartitionTable.initial((A, B, C))
        self.moves: dict[int, Any] = {}
        self.index = 0
        self.slot, self.own_slot = self.table.slots_of(A)[0], self.table.slots_of(B)[0]
        self.log(OwnSlots(runs_of((slot, 1) for slot in self.table.slots_of(B)), 1))

    def log(self, body: Any) -> None:
        self.index += 1
        result = self.data.apply(self.index, 1, encode(EntryHeader(NO_REQUEST), body))
        assert result.error is None, (body, result.error)

    def arrives(self, move: int, slots: list[tuple[int, int]]) -> None:
        """Log the import of empty slots, up to the entry that marks the move as ready."""
        runs = runs_of(slots)
        parts = SlotExport(move, runs, DataGroupState()).parts()
        for part in parts:
            assert isinstance(part, ImportPart)
            self.log(part)
        self.log(MoveReady(move, 77))

    def due(self) -> list[Any]:
        state: Any = SimpleNamespace(table=self.table, members_changed=90, move=self.moves.get)
        return pending_slot_decisions(state, 90, self.data)

    def settle(self) -> None:
        for body in self.due():
            self.log(body)
        assert self.due() == []


def test_slot_import_is_applied_before_a_later_epoch_change() -> None:
    """A group logs its ownership of an imported slot before a later change of that slot's epoch.

    A second move of the slot started and was aborted before the group logged the first.
    """
    trial = Trial()
    trial.arrives(50, [(trial.slot, 2), (trial.slot + 1, 2)])
    for slot in (trial.slot, trial.slot + 1):
        trial.table.decide(slot, B, 2)
    trial.table.decide(trial.slot, B, 4)
    runs = runs_of([(trial.slot, 2), (trial.slot + 1, 2)])
    assert trial.due() == [OwnSlots(runs, 90, 50), OwnSlots(runs_of([(trial.slot, 4)]), 90)]
    trial.settle()
    assert trial.data.slot_epoch(trial.slot) == 4
    assert trial.data.slot_epoch(trial.slot + 1) == 2
    assert not trial.data.imports()


def test_aborted_import_is_discarded_and_the_committed_one_is_applied() -> None:
    trial = Trial()
    trial.arrives(50, [(trial.slot, 2)])
    trial.table.decide(trial.slot, A, 3)  # the move is aborted
    trial.arrives(60, [(trial.slot, 4)])
    trial.moves[60] = object()
    assert trial.due() == [DiscardImport(50)]
    trial.table.decide(trial.slot, B, 4)
    del trial.moves[60]
    assert trial.due() == [DiscardImport(50), OwnSlots(runs_of([(trial.slot, 4)]), 90, 60)]
    trial.settle()
    assert trial.data.slot_epoch(trial.slot) == 4


def test_returning_slot_is_dropped_before_it_is_owned_again() -> None:
    trial = Trial()
    trial.log(Fence(40, runs_of([(trial.own_slot, 2)]), 40))
    trial.table.decide(trial.own_slot, A, 2)
    trial.arrives(50, [(trial.own_slot, 3)])
    refused = trial.data.apply(
        trial.index + 1, 1, encode(EntryHeader(NO_REQUEST), OwnSlots(runs_of([(trial.own_slot, 3)]), 90, 50))
    )
    trial.index += 1
    assert refused.error is not None
    trial.table.decide(trial.own_slot, B, 3)
    assert trial.due() == [
        DropSlots(runs_of([(trial.own_slot, 2)]), 90),
        OwnSlots(runs_of([(trial.own_slot, 3)]), 90, 50),
    ]
    trial.settle()
    assert trial.data.slot_epoch(trial.own_slot) == 3


def test_moved_slot_is_fenced_and_dropped_if_the_log_lost_the_fence() -> None:
    """A group fences and drops a slot that has moved away, even if its log lost the original fence.

    A forced recovery continued from a log that ends before the fence.
    """
    trial = Trial()
    trial.table.decide(trial.own_slot, A, 2)
    runs = runs_of([(trial.own_slot, 2)])
    trial.moves[90] = object()
    assert trial.due() == [Fence(89, runs, 90)]
    trial.log(Fence(89, runs, 90))
    assert trial.due() == [DropSlots(runs, 90)]
    trial.settle()
    assert trial.data.slot_epoch(trial.own_slot) == 0
    assert trial.data.outgoing_moves() == []
