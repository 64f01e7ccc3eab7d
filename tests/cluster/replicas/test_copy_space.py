"""Concurrent copies share the space above the disk reserve."""

from unittest.mock import patch

import pytest

from iotdb_cluster.cluster.replicas import CopySpace
from iotdb_cluster.common.errors import NoRoom
from iotdb_cluster.common.limits import KIB
from iotdb_cluster.runtime.world import replace_file
from tests.simulator.disk import SimulatedDisk
from tests.simulator.nodes import node_name, node_settings


def space_with_room(room_bytes: int) -> tuple[CopySpace, SimulatedDisk]:
    disk = SimulatedDisk(capacity=64 * KIB + room_bytes)
    return CopySpace(1, disk, node_settings(node_name(1), [node_name(1)], disk_free_min_bytes=64 * KIB)), disk


def test_claims_count_until_they_are_written_or_closed() -> None:
    space, disk = space_with_room(120 * KIB)
    first, second = space.claim(), space.claim()
    first.require([80 * KIB])
    with pytest.raises(NoRoom, match="other copies need 80"):
        second.require([44 * KIB])
    replace_file(disk, "/half", bytes(40 * KIB))
    first.consume(40 * KIB)
    second.require([40 * KIB])
    first.close()
    second.require([80 * KIB])
    with pytest.raises(NoRoom):
        second.require([1] * 21)  # each takes a block


def test_copy_stops_if_other_writers_take_its_space() -> None:
    space, disk = space_with_room(120 * KIB)
    claim = space.claim()
    claim.require([80 * KIB])
    replace_file(disk, "/flushed", bytes(100 * KIB))
    claim.check(20 * KIB)
    with pytest.raises(NoRoom):
        claim.check(24 * KIB)


def test_only_the_disks_of_the_node_have_a_reserve() -> None:
    space, disk = space_with_room(0)
    with patch.object(disk, "device", lambda path: int(path == "/mounted")):
        claim = space.claim("/mounted")
        claim.require([KIB])
        claim.check(KIB)
        with pytest.raises(NoRoom):
            space.claim("/backup").require([KIB])
