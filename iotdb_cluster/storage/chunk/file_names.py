"""Decodes the device names of chunk files, and limits how many of them this process holds as strings.

The files of a stable fleet list the same devices, so they share one string for each. Devices that live only for a trip
or a batch are in one file each, and their number grows with the history.
"""

from __future__ import annotations

from collections.abc import Callable
from sys import intern
from weakref import WeakKeyDictionary, WeakValueDictionary

import msgspec
import numpy as np

from iotdb_cluster.common.cache import grown
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import counter_lock
from iotdb_cluster.storage.rows.device_names import NAMES_PER_STEP, DeviceNames, PackedDeviceNames
from iotdb_cluster.storage.rows.packed_names import PackedNames

UNPACKED_NAMES_MAX = tunable(300_000, tests=(2,))  # distinct ones, per GiB of the node
NAMES_PER_SAMPLE = 512

# Files with the same list share it, and with it their lookups and tombstone matches.
_lists: WeakValueDictionary[bytes, DeviceNames] = WeakValueDictionary()
_samples: WeakKeyDictionary[DeviceNames, set[int]] = WeakKeyDictionary()  # of the lists that are not packed
_samples_lock = counter_lock()


def names_of_file(stored: bytes, read_json: Callable[[], bytes], path: str) -> DeviceNames:
    """Return the names that a file stores as these bytes. Raises CorruptData."""
    names = _lists.get(stored)
    if names is None:
        try:
            strings = msgspec.json.decode(read_json(), type=list[str])
        except msgspec.DecodeError as error:
            raise CorruptData(f"{path}: the device names cannot be decoded: {error}") from error
        names = _lists[stored] = _shared_or_packed(strings)
    return names


def _shared_or_packed(strings: list[str]) -> DeviceNames:
    """Share the strings with other files, or pack them if there would be too many distinct ones."""
    if len(strings) < NAMES_PER_SAMPLE:
        return DeviceNames(list(map(intern, strings)))
    steps = [slice(begin, begin + NAMES_PER_STEP) for begin in range(0, len(strings), NAMES_PER_STEP)]
    hashes = np.concatenate([np.fromiter(map(hash, strings[step]), np.int64) for step in steps])
    sample = set(hashes[hashes % NAMES_PER_SAMPLE == 0].tolist())
    with _samples_lock:
        distinct = NAMES_PER_SAMPLE * len(sample.union(*_samples.values()))
    # A single large fleet stays unpacked, because every query needs most of its names.
    if distinct > max(grown(UNPACKED_NAMES_MAX), 2 * len(strings)):
        return PackedDeviceNames(PackedNames.of(strings))
    for step in steps:
        strings[step] = map(intern, strings[step])
    names = DeviceNames(strings)
    with _samples_lock:
        _samples[names] = sample
    return names
