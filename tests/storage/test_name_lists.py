"""Lookups of device names in files and memtables against dictionaries, also when their hashes collide."""

import random
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from iotdb_cluster.storage.memory.runs import SortedRun
from iotdb_cluster.storage.read.selection import ScanSelection
from iotdb_cluster.storage.rows import name_lists, name_text
from iotdb_cluster.storage.rows.device_names import DeviceNames, GrowingNames
from iotdb_cluster.storage.rows.name_lists import NameList, decode_names

FLEET = [f"root.plant.é{number}" for number in range(600)]


class DeviceList:
    """The part of a source that a selection uses."""

    def __init__(self, names, numbers):
        self.names = names
        self.devices = np.array(numbers)
        self.device_count = len(numbers)
        self.device_bounds = numbers[0], numbers[-1]

    devices_between = SortedRun.devices_between


def shared(names: list[str]) -> NameList:
    listed = decode_names(msgspec.json.encode(names))
    assert isinstance(listed, NameList)
    return listed


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_lists, "SHARED_TEXT_BYTES_MIN", 0)
    monkeypatch.setattr(name_lists, "NAMES_PER_STEP", 50)


@pytest.mark.parametrize("hash_count", [1, 300, 600])
def test_names_with_equal_hashes_are_told_apart(hash_count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    slots = name_text.hash_slots
    monkeypatch.setattr(name_text, "hash_slots", lambda *arguments: slots(*arguments) % hash_count)
    for stored in (sorted(FLEET), sorted(FLEET[:300]), sorted(FLEET[280:320])):
        for wanted in (FLEET[::-1], FLEET[200:500], FLEET[300:340]):
            expected = [stored.index(name) if name in stored else -1 for name in wanted]
            assert DeviceNames(stored).find_all(wanted).tolist() == expected


def test_requests_share_a_list_only_if_it_is_equal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(name_lists, "crc32c", lambda _: 0)
    first = shared(FLEET[100:200])
    assert shared(FLEET[100:200]) is first
    assert shared(FLEET[200:300]) == FLEET[200:300]
    assert first.digest() != shared(FLEET[200:300]).digest()
    assert shared(FLEET[::-1]).bounds() == (min(FLEET), max(FLEET))


def test_cached_lookups_follow_a_growing_memtable() -> None:
    rng, names, wanted = random.Random(1), GrowingNames(), shared(FLEET[:400])
    for count in (0, 5, 1, 0, 200, 30, 30, 600):
        names.add_all(rng.sample(FLEET, count))
        positions, numbers, _ = names.matches(wanted)
        expected = [(position, names.find(name)) for position, name in enumerate(wanted) if name in names.names]
        assert list(zip(positions.tolist(), numbers.tolist(), strict=True)) == expected
        assert names.matches(wanted) is names.matches(wanted)


@pytest.mark.parametrize("seed", range(20))
def test_selected_devices_are_located_in_every_source(seed: int) -> None:
    rng = random.Random(seed)
    memtable = GrowingNames()
    memtable.add_all(rng.sample(FLEET, 400))
    wanted = rng.sample(FLEET, rng.choice((1, 10, 40, 300, 600)))
    wanted = sorted(wanted) if seed % 2 else wanted
    selection = ScanSelection(shared(wanted) if seed % 3 else wanted)
    for names in (memtable, DeviceNames(sorted(memtable.names))):
        scattered = [sorted(rng.sample(range(400), count)) for count in (1, 20, 300)]
        for numbers in (range(400), range(150), range(150, 390), *scattered):
            source = SimpleNamespace(device_set=DeviceList(names, numbers))
            indexes = {names.names[number]: index for index, number in enumerate(numbers)}
            located = [pair for item in selection.locate([source]) for pair in zip(*item[1:], strict=True)]
            assert located == [(position, indexes[name]) for position, name in enumerate(wanted) if name in indexes]
