"""The bytes of a schema that a replica's digest covers. They are those of a version 1 checkpoint, and are not stored.

The previous release hashes this form, and `nodetool digest` compares the replicas of both releases during an upgrade.
"""

from __future__ import annotations

import json
from typing import Any

import numpy as np

from iotdb_cluster.common import packing
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.schema import SchemaView, SeriesDeclaration
from iotdb_cluster.schema.measurement_sets import LabelSet, MeasurementSet

_ENVELOPE = packing.ChecksumEnvelope("a schema checkpoint", b"TREE", 1)


def _declaration(facts: SeriesDeclaration) -> str:
    items: list[Any] = [int(facts.type), int(facts.encoding), int(facts.compressor)]
    if not facts.is_plain:
        items += [facts.alias, facts.tags, facts.attributes, facts.properties]
    return json.dumps(items, separators=(",", ":"), ensure_ascii=False)


def _sorted_with_ranks(strings: list[str], numbers: list[bytes]) -> tuple[list[str], bytes]:
    """Sort strings, and remap arrays of u32 indexes into them to one array of indexes into the sorted list."""
    order = sorted(range(len(strings)), key=strings.__getitem__)
    ranks = np.argsort(np.array(order, np.int64)).astype("<u4")
    return [strings[index] for index in order], ranks[np.frombuffer(b"".join(numbers), "<u4")].tobytes()


def digest_input(tree: SchemaView) -> bytes:
    """Return bytes that are equal for equal schemas, in this and all earlier releases."""
    database, devices = tree.database, tree.all_devices()
    names: Memo[str, int] = Memo(lambda _: len(names))
    declarations: Memo[SeriesDeclaration, int] = Memo(lambda _: len(declarations))

    def encode_set(key: tuple[MeasurementSet, LabelSet]) -> tuple[str, bytes, bytes]:
        items, labels = sorted(key[0].items.items()), key[1].items
        name_numbers = [names[name] for name, _ in items]
        fact_numbers = [declarations[facts.with_labels(labels.get(name))] for name, facts in items]
        return items[0][0], np.array(name_numbers, "<u4").tobytes(), np.array(fact_numbers, "<u4").tobytes()

    by_sets = Memo(encode_set)
    rows = [by_sets[key] for key in zip(devices.sets, devices.labels, strict=True)]
    first_series = [f"{path}.{row[0]}" for path, row in zip(devices.paths, rows, strict=True)]
    order = sorted(range(len(rows)), key=first_series.__getitem__)
    rows = [rows[index] for index in order]
    sorted_names, name_buffer = _sorted_with_ranks(list(names), [row[1] for row in rows])
    strings, fact_buffer = _sorted_with_ranks(list(map(_declaration, declarations)), [row[2] for row in rows])
    paths = [devices.paths[index] for index in order]
    header = {"storage_group": database, "devices": paths, "names": sorted_names, "facts": strings}
    counts = np.array([len(row[1]) // 4 for row in rows], "<u4").tobytes()
    return _ENVELOPE.seal(packing.pack(header, [counts, name_buffer, fact_buffer]))
