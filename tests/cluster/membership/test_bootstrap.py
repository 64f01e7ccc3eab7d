"""Bootstrap: which nodes may form a cluster, and the errors when they may not."""

import random
from collections.abc import Callable

import pytest

from iotdb_cluster.cluster.config.settings import NodeAddress, Settings, seed_ids
from iotdb_cluster.cluster.membership.bootstrap import (
    NodeRejected,
    SettingsMismatch,
    agree_with_seeds,
    check_stored_settings,
)
from iotdb_cluster.cluster.transport import encode_body
from iotdb_cluster.cluster.transport.messages import NODE_INFO, NodeInfo
from iotdb_cluster.common.errors import CallerError, Status, SystemFault
from iotdb_cluster.meta import UNIT_KEY
from iotdb_cluster.runtime.world import World

SEEDS = tuple(NodeAddress("127.0.0.1", 9003 + 2 * i, 40010 + 2 * i, 55560 + i) for i in range(3))


class Clock:
    def __init__(self) -> None:
        self.now = 0.0

    def monotonic_ms(self) -> float:
        self.now += 100
        return self.now

    def wall_ms(self) -> int:
        return int(self.now)


def settings(position: int, **changes: object) -> Settings:
    values: dict = {"address": SEEDS[position], "seeds": SEEDS, "directory": "/d", "start_timeout_ms": 2_000, **changes}
    return Settings(**values)


def info(of: Settings, **changes: object) -> NodeInfo:
    values: dict = {
        "name": of.address.name,
        "address": of.address,
        "incarnation": 7,
        "agreement": of.bootstrap_values(),
        "formed": False,
        "incarnations": {},
        **changes,
    }
    return NodeInfo(**values)


def world() -> World:
    return World(Clock(), random.Random(1), None, None, None)  # type: ignore[arg-type]


def fake_seeds(responses: dict[str, NodeInfo]) -> Callable:
    async def send(address: NodeAddress) -> NodeInfo:
        if address.name not in responses:
            raise CallerError(Status.NO_CONNECTION, f"{address.name} is down")
        return responses[address.name]

    return send


@pytest.fixture(autouse=True)
def no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.cluster.membership.bootstrap.ROUND_MS", 0)


def test_node_ids_follow_the_sorted_seed_list() -> None:
    assert seed_ids(SEEDS) == {"127.0.0.1:9003": 1, "127.0.0.1:9005": 2, "127.0.0.1:9007": 3}


async def test_majority_of_seeds_can_bootstrap_the_cluster() -> None:
    initial_members = await agree_with_seeds(world(), settings(0), 5, fake_seeds({"127.0.0.1:9007": info(settings(2))}))
    assert initial_members.own_id == 1
    assert initial_members.incarnations == {1: 5, 3: 7}
    assert initial_members.addresses[2] == SEEDS[1]


async def test_bootstrap_timeout_names_the_unreachable_seeds() -> None:
    with pytest.raises(SystemFault, match=r"127\.0\.0\.1:9005, 127\.0\.0\.1:9007") as failed:
        await agree_with_seeds(world(), settings(0), 5, fake_seeds({}))
    assert not isinstance(failed.value, NodeRejected)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"cluster_name": "other"}, "cluster_name is 'default' on this node and 'other' on the other node"),
        ({"replication": 2}, "default_replica_num is 3 on this node and 2 on the other node"),
        ({"partition_interval_ms": 1_000}, "partition_interval is 604800 on this node and 1 on the other node"),
        ({"seeds": SEEDS[:2]}, "seed_nodes is"),
    ],
)
async def test_bootstrap_settings_mismatch_names_the_key_and_both_values(changes: dict, named: str) -> None:
    other = info(settings(1, **changes))
    with pytest.raises(NodeRejected) as refused:
        await agree_with_seeds(world(), settings(0), 5, fake_seeds({other.name: other}))
    assert named in str(refused.value)


async def test_an_empty_disk_does_not_start_as_a_member_that_had_data() -> None:
    formed = info(settings(1), formed=True, incarnations={"127.0.0.1:9003": 99})
    with pytest.raises(NodeRejected, match="replace"):
        await agree_with_seeds(world(), settings(0), 5, fake_seeds({formed.name: formed}))


async def test_late_initial_member_joins_the_bootstrapped_cluster() -> None:
    formed = info(settings(1), formed=True, incarnations={"127.0.0.1:9005": 7})
    initial_members = await agree_with_seeds(world(), settings(0), 5, fake_seeds({formed.name: formed}))
    assert initial_members.own_id == 1


async def test_node_outside_the_seed_list_cannot_bootstrap() -> None:
    stranger = settings(0, address=NodeAddress("10.0.0.9", 9003, 40010, 55560))
    with pytest.raises(NodeRejected, match="not among the seed nodes"):
        await agree_with_seeds(world(), stranger, 5, fake_seeds({}))


async def test_bootstrap_fails_with_too_few_seeds_for_the_replication_factor() -> None:
    few = settings(0, seeds=SEEDS[:1], replication=3)
    with pytest.raises(NodeRejected, match="majority"):
        await agree_with_seeds(world(), few, 5, fake_seeds({}))


def test_node_info_round_trips_through_its_encoding() -> None:
    node_info = info(settings(1), incarnations={"a:1": 3})
    assert NODE_INFO.decode_response(memoryview(encode_body(node_info))) == node_info


def test_start_fails_if_fixed_settings_differ_from_the_stored_ones() -> None:
    stored = {
        "cluster_name": "default",
        "replication": 3,
        "partition_interval_ms": 604_800_000,
        "timestamp_precision": "ms",
    }
    check_stored_settings(settings(0), stored)
    check_stored_settings(settings(0, replication=2), stored)  # the stored value wins; nodetool changes it
    for changes, named in (
        ({"partition_interval_ms": 1_000}, "partition_interval"),
        ({"cluster_name": "other"}, "cluster_name is 'other' in the configuration and 'default' in the cluster"),
        ({"timestamp_precision": "us"}, "timestamp_precision"),
        ({"slot_strategy": "round_robin"}, "slot_strategy is 'round_robin' in the configuration and 'hash' in the"),
    ):
        with pytest.raises(SettingsMismatch, match=named.replace("(", r"\(")):
            check_stored_settings(settings(0, **changes), stored)


def test_partition_interval_stored_by_an_older_release_is_accepted() -> None:
    """The settings check accepts the partition interval that an older release stored.

    Release 0.1 sized partitions as if all timestamps were in milliseconds.
    """
    ours = settings(0, timestamp_precision="us")
    stored = ours.fixed_values()
    assert stored["partition_interval_ms"] == 604_800_000_000
    check_stored_settings(ours, stored)
    former = {key: value for key, value in stored.items() if key != UNIT_KEY}
    for interval in (604_800_000, 604_800_000_000):  # the latter if 604800000 s were configured
        check_stored_settings(ours, {**former, "partition_interval_ms": interval})
    with pytest.raises(SettingsMismatch, match=r"partition_interval \(here in us\) is 604800000000 in the conf"):
        check_stored_settings(ours, {**stored, "partition_interval_ms": 604_800_000})
    with pytest.raises(SettingsMismatch) as refused:
        check_stored_settings(settings(0), stored)
    assert "partition_interval" not in str(refused.value)


async def test_releases_with_different_partition_units_cannot_bootstrap_together() -> None:
    ours = settings(0, timestamp_precision="ns")
    former = {**settings(1, timestamp_precision="ns").bootstrap_values(), "partition_interval": 604_800}
    formed = info(settings(1), agreement=former, formed=True)
    assert (await agree_with_seeds(world(), ours, 5, fake_seeds({formed.name: formed}))).own_id == 1
    single = info(settings(1), agreement=former)
    with pytest.raises(NodeRejected, match="upgrade it before bootstrapping the cluster"):
        await agree_with_seeds(world(), ours, 5, fake_seeds({single.name: single}))


async def test_node_of_another_cluster_at_the_address_of_a_seed_counts_as_down() -> None:
    lab = NodeAddress("lab", 9003, 40010, 55560)
    responses = {SEEDS[1].name: info(settings(0, address=lab, seeds=(lab,)), formed=True, incarnation=9)}
    with pytest.raises(SystemFault, match=r"no quorum.*lab:9003 responds at the address of 127.0.0.1:9005"):
        await agree_with_seeds(world(), settings(0), 5, fake_seeds(responses))
    responses[SEEDS[2].name] = info(settings(2))
    assert (await agree_with_seeds(world(), settings(0), 5, fake_seeds(responses))).incarnations == {1: 5, 3: 7}


async def test_late_member_does_not_connect_two_clusters_that_have_the_same_seeds() -> None:
    names = [seed.name for seed in SEEDS[1:]]
    responses = {
        names[0]: info(settings(1), formed=True, incarnation=20, incarnations={names[0]: 20, names[1]: 30}),
        names[1]: info(settings(2), formed=True, incarnation=31, incarnations={names[0]: 21, names[1]: 31}),
    }
    with pytest.raises(SystemFault, match="belong to different clusters"):
        await agree_with_seeds(world(), settings(0), 5, fake_seeds(responses))
