"""Packed names behave like plain lists, and only the files of short-lived devices get them."""

import gc
import random

import msgspec
import numpy as np
import pytest

from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.storage.chunk import file_names
from iotdb_cluster.storage.rows.device_names import PackedDeviceNames
from iotdb_cluster.storage.rows.packed_names import PackedNames, names_at, subset_of
from tests.support.packed_names import pack_all_names

FLEET = sorted(f'root.plant."é\n\\{number}"' for number in range(60))


@pytest.mark.parametrize("seed", range(20))
def test_packed_names_and_their_subsets_equal_plain_lists(seed, monkeypatch):
    pack_all_names(monkeypatch)
    rng = random.Random(seed)
    cut = rng.randrange(len(FLEET))
    packed = PackedNames.of(PackedNames.of(FLEET[:cut]), [], FLEET[cut:])
    plain = FLEET
    while plain:
        assert (list(packed), len(packed), packed[-1]) == (plain, len(plain), plain[-1])
        part = slice(rng.randrange(-70, 70), rng.randrange(-70, 70), rng.choice((1, 2, -1)))
        assert packed[part] == plain[part]
        positions = rng.choices(range(len(plain)), k=rng.randrange(len(plain)))
        positions = sorted(positions) if rng.random() < 0.5 else positions
        plain = [plain[position] for position in positions]
        assert names_at(packed, np.array(positions, np.int64)) == plain
        packed = subset_of(packed, np.array(positions, np.int64))


@pytest.mark.parametrize("seed", range(20))
def test_devices_are_found_among_packed_names(seed, monkeypatch):
    pack_all_names(monkeypatch)
    rng = random.Random(seed)
    stored = sorted(rng.sample(FLEET, rng.choice((1, 10, 50))))
    names = PackedDeviceNames(PackedNames.of(stored))
    for wanted in ([], FLEET, FLEET[:1], FLEET[-1:], FLEET[20:30], rng.sample(FLEET, 3), rng.sample(FLEET, 40)):
        assert names.find_all(wanted).tolist() == [stored.index(name) if name in stored else -1 for name in wanted]
    assert sorted(names.hashes(np.arange(len(stored)) % 2 == 0)) == sorted(map(hash, stored[::2]))


@pytest.mark.parametrize(("shift", "unpacked"), [(10, 8), (1_000, 3)])
def test_names_are_packed_once_files_have_too_many_different_ones(shift, unpacked, monkeypatch):
    monkeypatch.setattr(file_names, "UNPACKED_NAMES_MAX", 3_500)
    monkeypatch.setattr(file_names, "NAMES_PER_SAMPLE", 1)
    clear_caches()  # the files of earlier tests would count too
    gc.collect()
    lists = []
    for number in range(8):
        text = msgspec.json.encode([f"trip{shift}-{number * shift + offset:05}" for offset in range(1_000)])
        lists.append(file_names.names_of_file(text, lambda text=text: text, "file"))
    assert [isinstance(names, PackedDeviceNames) for names in lists] == [False] * unpacked + [True] * (8 - unpacked)
