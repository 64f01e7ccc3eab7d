"""The outcome of an entry for each state of its slot, and each epoch that its sender may have seen."""

import pytest

from iotdb_cluster.common.errors import Moved
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.data.entries import EntryHeader, OpenShard, encode
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.moves import DropSlots, Fence, OwnSlots
from iotdb_cluster.data.outcomes import NotReady
from tests.simulator.disk import SimulatedDisk

SLOT = 40
LIFE = OwnSlots(((SLOT, SLOT, 2),), 1), Fence(20, ((SLOT, SLOT, 3),), 20), DropSlots(((SLOT, SLOT, 3),), 21)
# The errors for the epochs 1 to 4, after each prefix of the slot's life.
ERRORS = {
    "unknown": (NotReady, NotReady, NotReady, NotReady),
    "owned": (Moved, None, NotReady, NotReady),
    "fenced": (Moved, Moved, Moved, NotReady),
    "dropped": (Moved, Moved, Moved, NotReady),
}


@pytest.mark.parametrize("epoch", range(1, 5))
@pytest.mark.parametrize("stage", ERRORS)
def test_only_the_current_epoch_of_an_owned_slot_opens_a_shard(stage: str, epoch: int) -> None:
    group = DataGroup.open(1, SimulatedDisk(), "/group")
    bodies = *LIFE[: list(ERRORS).index(stage)], OpenShard(0, 0)
    *earlier, last = (
        group.apply(index, 1, encode(EntryHeader(RequestId(1, 1, index, 1), 5, SLOT, epoch), body)).error
        for index, body in enumerate(bodies, 1)
    )
    assert not any(earlier)
    assert (last and type(last), bool(group.shards())) == (ERRORS[stage][epoch - 1], last is None)
