"""Flushes, compactions and reads free their memory without the garbage collector."""

from __future__ import annotations

import random
from contextlib import nullcontext

import pytest

from tests.simulator.disk import SimulatedDisk
from tests.storage import store_model
from tests.storage.test_shared_files import History
from tests.support.garbage import cyclic_garbage


@pytest.mark.parametrize("limits", [nullcontext, store_model.sparse_limits], ids=["dense", "sparse"])
def test_the_work_of_a_store_leaves_no_reference_cycles(limits):
    history = History(SimulatedDisk(random.Random(1)), random.Random(1))

    def work():
        for _ in range(3):
            history.write_some()
            store_model.flush(history.store)
        shard = min(history.models)
        history.add(shard, "delete", (r"root\.sg.*\.d0\..*", 0, 400))
        history.separate(shard)
        history.idle()
        history.write_some()
        history.check()

    with store_model.tiny_pages(), limits():
        assert not cyclic_garbage(work)
