"""Random histories of slot moves lose and duplicate nothing, and fail if a safeguard is disabled."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import pytest

from iotdb_cluster.common.request_ids import RequestWindow
from iotdb_cluster.data import state as state_module
from iotdb_cluster.data.handoff import Handoff
from tests.data import handoff_model as model

pytestmark = pytest.mark.slow


def test_nothing_is_lost_or_duplicated_in_random_slot_moves() -> None:
    counts: Counter[str] = Counter()
    for seed in range(30):
        counts += model.run(seed)
    assert min(counts[event] for event in ("moved", "cancelled", "repeated", "deletes", "cuts")) > 10, counts
    assert min(counts[event] for event in ("fetched", "installed", "swept")) > 5, counts


def _do_nothing(*_: Any, **__: Any) -> None:
    return None


def _check_slot_ignoring_fence(self: state_module.DataGroupState, slot: int, epoch: int) -> None:
    state = self.slots.get(slot)
    if state is None or not state.owned or state.epoch != epoch:
        _check_slot(self, slot, epoch)


def _drop_without_record(
    self: Handoff, state: state_module.DataGroupState, index: int, number: int, meta_index: int
) -> None:
    _drop_database(self, state, index, number, meta_index)
    state.dropped.clear()


_drop_database = Handoff.drop_database
_check_slot = state_module.DataGroupState.check_slot

PARTS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "fence": lambda: mock.patch.object(state_module.DataGroupState, "check_slot", _check_slot_ignoring_fence),
    "applied ids": lambda: mock.patch.object(RequestWindow, "merge", _do_nothing),
    "schema and shards": lambda: mock.patch.object(Handoff, "take_over", _do_nothing),
    "what was dropped meanwhile": lambda: mock.patch.object(Handoff, "drop_database", _drop_without_record),
    "empty before it is dissolved": lambda: mock.patch.object(Handoff, "check_dissolve", _do_nothing),
}


@pytest.mark.parametrize("part", PARTS)
def test_slot_move_model_fails_if_a_safeguard_is_disabled(part: str) -> None:
    with PARTS[part]():
        for seed in range(100):
            try:
                model.run(seed)
            except AttributeError:  # a stale replacement above must not pass for a detected fault
                raise
            except Exception:
                return
    pytest.fail("no history fails without it")
