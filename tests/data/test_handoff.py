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

pytestmark = pytest.mark.slow(seconds=9)


def test_nothing_is_lost_and_nothing_doubled() -> None:
    counts: Counter[str] = Counter()
    for seed in range(30):
        counts += model.run(seed)
    assert min(counts[what] for what in ("moved", "cancelled", "repeated", "deletes", "cuts")) > 10, counts
    assert min(counts[what] for what in ("fetched", "installed", "swept")) > 5, counts


def _nothing(*_: Any, **__: Any) -> None:
    return None


def _unfenced(self: state_module.DataGroupState, slot: int, epoch: int) -> None:
    known = self.slots.get(slot)
    if known is None or not known.owned or known.epoch != epoch:
        _check_slot(self, slot, epoch)


def _forgetful(self: Handoff, state: state_module.DataGroupState, index: int, number: int, meta_index: int) -> None:
    _drop_storage_group(self, state, index, number, meta_index)
    state.dropped.clear()


_drop_storage_group = Handoff.drop_database
_check_slot = state_module.DataGroupState.check_slot

PARTS: dict[str, Callable[[], AbstractContextManager[Any]]] = {
    "fence": lambda: mock.patch.object(state_module.DataGroupState, "check_slot", _unfenced),
    "applied ids": lambda: mock.patch.object(RequestWindow, "merge", _nothing),
    "schema and units": lambda: mock.patch.object(Handoff, "take_over", _nothing),
    "what was dropped meanwhile": lambda: mock.patch.object(Handoff, "drop_database", _forgetful),
    "empty before it is dissolved": lambda: mock.patch.object(Handoff, "check_dissolve", _nothing),
}


@pytest.mark.parametrize("part", PARTS)
def test_each_part_is_needed(part: str) -> None:
    with PARTS[part]():
        for seed in range(100):
            try:
                model.run(seed)
            except AttributeError:  # a stale replacement above must not pass for a detected fault
                raise
            except Exception:
                return
    pytest.fail("no history fails without it")
