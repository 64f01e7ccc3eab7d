"""Packed names behave like plain lists."""

import random

import numpy as np
import pytest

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
