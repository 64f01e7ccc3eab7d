"""Slots, ring and table against naive computations."""

from __future__ import annotations

import struct
from collections import Counter

import mmh3
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.common.errors import InvariantViolation
from iotdb_cluster.common.limits import SLOTS
from iotdb_cluster.partition.ring import Ring
from iotdb_cluster.partition.slots import SlotMap, SlotStrategy, partition_bounds, slot_of
from iotdb_cluster.partition.table import PartitionTable

TIMES = st.integers(-(1 << 63), (1 << 63) - 1)
NODES = st.sets(st.integers(1, 40), min_size=1, max_size=9)


@given(st.text(min_size=1, max_size=20).filter(lambda text: text.isprintable()), TIMES)
@settings(deadline=None)
def test_slot_is_the_documented_hash(path: str, partition: int) -> None:
    h1, h2 = mmh3.hash64(path.encode() + struct.pack(">q", partition), 2333, signed=False)
    assert slot_of(path, partition) == (h1 + h2) % 2**32 % SLOTS
    assert SlotMap().schema_slot_of(path) == slot_of(path, 0)


def test_slot_numbers_of_known_paths_never_change() -> None:
    """The slot numbers of known paths never change, because stored data could then no longer be found."""
    assert [slot_of("root.sg", partition) for partition in (0, 1, -1, 2_000)] == [5806, 6449, 4281, 7132]
    assert slot_of("root.汉字", 7) == 6263


def test_slot_hash_spreads_partitions_evenly() -> None:
    counts = Counter(slot_of(f"root.sg{group}", partition) for group in range(100) for partition in range(500))
    # With five keys per slot on average, a fair hash leaves under 1 % of the slots empty and overloads none.
    assert len(counts) > 9_800
    assert max(counts.values()) < 25
    by_owner = Counter(slot * 3 // SLOTS for slot in counts.elements())
    assert all(abs(count - 50_000 / 3) < 800 for count in by_owner.values())


@given(st.integers(0, 10**18 - 1), st.integers(1, 9), TIMES)
@settings(deadline=None)
def test_round_robin_assigns_numbered_databases_to_groups_in_turn(
    number: int, initial_members: int, partition: int
) -> None:
    slots = SlotMap(SlotStrategy.ROUND_ROBIN, initial_members)
    table = PartitionTable.initial(range(1, initial_members + 1))
    slot = slots.slot_of(f"root.sg_{number}", partition)
    assert table.owner(slot)[0] == 1 + number % initial_members
    assert slot == slots.schema_slot_of(f"root.other.x_{number}")
    assert SlotMap(SlotStrategy.HASH, initial_members).slot_of("root.sg_1", partition) == slot_of(
        "root.sg_1", partition
    )


@pytest.mark.parametrize("name", ["root.sg", "root.sg1", "root.sg_", "root.sg_1x", "root.sg_" + "1" * 19, "root.sg_²"])
def test_round_robin_hashes_databases_without_a_number_suffix(name: str) -> None:
    assert SlotMap(SlotStrategy.ROUND_ROBIN, 3).slot_of(name, 5) == slot_of(name, 5)


def test_round_robin_spreads_numbered_databases_over_all_slot_ranges() -> None:
    """Round robin spreads numbered databases over all slot ranges, so a joining node receives its share."""
    slots = SlotMap(SlotStrategy.ROUND_ROBIN, 2)
    for count in (40, 100, 1_000, 20_000):
        tenths = Counter(slots.schema_slot_of(f"root.sg_{number}") * 10 // SLOTS for number in range(count))
        assert max(tenths.values()) <= count / 10 + 4
        assert min(tenths.values()) >= count / 10 - 4
    assert [slots.schema_slot_of(f"root.sg_{number}") for number in range(6)] == [0, 5000, 3090, 8090, 1180, 6180]


@given(st.lists(TIMES, max_size=20), st.integers(1, 10**12))
@settings(deadline=None)
def test_partition_bounds_contain_their_timestamps(times: list[int], interval: int) -> None:
    for time in times:
        first, last = partition_bounds(time // interval, interval)
        assert first <= time <= last
        assert last - first + 1 == interval


@given(NODES, st.integers(1, 6))
@settings(deadline=None)
def test_group_members_are_consecutive_nodes_on_the_ring(nodes: set[int], replication: int) -> None:
    ring = Ring(nodes)
    clockwise = sorted(nodes) * 3
    for header in nodes:
        index = clockwise.index(header)
        expected = clockwise[index : index + min(replication, len(nodes))]
        assert list(ring.members(header, replication)) == expected
    for node in nodes:
        groups = [header for header in ring.nodes if node in ring.members(header, replication)]
        assert len(groups) == min(replication, len(nodes))


def test_ring_rejects_unknown_and_invalid_node_ids() -> None:
    with pytest.raises(InvariantViolation):
        Ring([1, 2]).members(3, 2)
    with pytest.raises(InvariantViolation):
        Ring([0, 1])


@given(NODES)
@settings(deadline=None)
def test_initial_slot_table_is_even_and_deterministic(nodes: set[int]) -> None:
    table = PartitionTable.initial(nodes)
    assert table == PartitionTable.initial(sorted(nodes, reverse=True))
    ids = sorted(nodes)
    assert table.owners == tuple(ids[slot * len(ids) // SLOTS] for slot in range(SLOTS))  # as in every release
    counts = table.counts()
    assert set(counts) == nodes
    assert max(counts.values()) - min(counts.values()) <= 1
    assert sum(counts.values()) == SLOTS
    assert sum(len(table.slots_of(node)) for node in nodes) == SLOTS
    assert {table.owner(slot)[1] for slot in range(SLOTS)} == {1}


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, SLOTS - 1), st.integers(1, 3)), max_size=30))
@settings(deadline=None)
def test_slot_owner_updates_need_a_higher_epoch_and_match_a_dict(decisions: list[tuple[int, int]]) -> None:
    table = PartitionTable.initial([1, 2, 3])
    model = {slot: table.owner(slot) for slot in range(SLOTS)}
    for slot, group in decisions:
        epoch = model[slot][1] + 1
        with pytest.raises(InvariantViolation):
            table.decide(slot, group, epoch - 1)
        table.decide(slot, group, epoch)
        model[slot] = (group, epoch)
    assert all(table.owner(slot) == owner for slot, owner in model.items())
    assert PartitionTable(table.dump()) == table
