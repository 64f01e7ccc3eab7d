"""Tree queries over many devices need few requests, and no work for each device and selected measurement."""

import random

import numpy as np
import pytest

from iotdb_cluster.query import requests
from iotdb_cluster.query.devices import sets
from iotdb_cluster.query.planner import device_chunks, levels, merged_states
from iotdb_cluster.schema import split_path
from tests.query.engine import table
from tests.query.fleet_database import FleetDatabase, reference_plans


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    return FleetDatabase(tmp_path_factory.mktemp("fleet"), seed=2, devices=12)


def point_requests(database, text):
    """Compare a query with its plan by series, and return the types of its point requests."""
    with reference_plans():
        expected = table(database, text)
    database.requests.clear()
    assert table(database, text) == expected != []
    return [type(request) for request in database.requests if isinstance(request, requests.PointRequest)]


@pytest.mark.parametrize(
    "clauses", ["LIMIT 1", "LIMIT 70 OFFSET 9", "WHERE time > 250 LIMIT 9", "ORDER BY DEVICE DESC, TIME DESC LIMIT 40"]
)
def test_a_limit_streams_only_the_first_device(database, monkeypatch, clauses):
    monkeypatch.setattr(device_chunks, "STREAMED_FIRST_DEVICES_MIN", 2)
    first, *others = point_requests(database, f"SELECT * FROM root.** {clauses} ALIGN BY DEVICE")
    assert first is requests.OpenScan
    assert others[:1] in ([], [requests.ReadPages])


def test_levels_are_merged_in_larger_chunks(database, monkeypatch):
    monkeypatch.setattr(merged_states, "CHUNK_DEVICES_MAX", 6)
    assert point_requests(database, "SELECT count(*) FROM root.** GROUP BY LEVEL = 1") == [requests.Aggregate]


def test_paths_that_match_the_same_devices_need_no_signatures(database, monkeypatch):
    device = table(database, "SELECT a FROM root.** WHERE a + b IS NOT NULL ALIGN BY DEVICE")[0][1].decode()
    monkeypatch.delattr(sets.DeviceSignatures, "add")
    assert point_requests(database, f"SELECT sum(a), count(b) FROM {device} ALIGN BY DEVICE") == [requests.Aggregate]


@pytest.mark.parametrize("seed", range(40))
def test_devices_share_a_label_if_their_depth_and_levels_agree(monkeypatch, seed):
    monkeypatch.setattr(levels, "NAMES_AT_ONCE", 16)
    rng = random.Random(seed)
    depths = rng.choice([[3], [4], [2, 3, 4]])
    nodes = ["a", "ab", "ü"] + ['"x.y"'] * (seed % 7 == 0)
    devices = [".".join(["root", *rng.choices(nodes, k=rng.choice(depths))]) for _ in range(40)]
    devices = sorted(devices) if seed % 3 else devices
    chosen = rng.sample(range(5), rng.randint(1, 2))
    zeros = np.zeros(len(devices), np.int64)
    labels = levels.level_labels(sets.DeviceSelection(devices, zeros, zeros, [], frozenset()), chosen).tolist()
    keys = [(len(path), [path[level : level + 1] for level in chosen]) for path in map(split_path, devices)]
    assert list(map(labels.index, labels)) == list(map(keys.index, keys))
