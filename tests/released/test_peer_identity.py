"""Real nodes of this release and of 0.6.0, which sends no introduction: as strangers, and as members."""

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.released.fleet_load import FleetLoad
from tests.released.test_rolling_upgrade import TIMEOUT_S, extract
from tests.support.processes import ROOT, Processes

pytestmark = pytest.mark.slow

WITHOUT_INTRODUCTIONS = "e0fcb400"


@pytest.mark.parametrize("older", ["lab", "plant"])
def test_foreign_node_of_another_release_is_refused_and_not_harmed(older: str, tmp_path: Path) -> None:
    checkouts = {older: extract(WITHOUT_INTRODUCTIONS, tmp_path)}
    lab_rows = FleetLoad("root.lab", devices=4, devices_max=4)
    plant_rows = FleetLoad("root.plant", devices=4, devices_max=4)
    with Processes(tmp_path / "lab", 1, checkout=checkouts.get("lab")) as lab:
        lab_rows.write(lab.ports[0])
    with Processes(tmp_path / "plant", 3, checkout=checkouts.get("plant"), offset=lab.loopback.offset) as plant:
        plant_rows.write(plant.ports[1])
        plant.kill(1)
        with lab:
            refusal = "older than release 0.7.0"
            deadline = time.monotonic() + TIMEOUT_S
            while not any(refusal in path.read_text() for path in plant.directory.rglob("log_all.log")):
                assert time.monotonic() < deadline, plant.tails()
                time.sleep(0.1)
            for _ in range(5):
                plant_rows.write(plant.ports[1])
                lab_rows.write(lab.ports[0])
        plant.loopback.start()
        plant_rows.check(plant.ports[0])
    with lab:
        lab_rows.check(lab.ports[0])


def test_cluster_with_a_secret_gets_an_identity_when_it_is_upgraded(
    new_cluster: Callable[..., Processes], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    secret = tmp_path / "secret"
    secret.touch(0o600)
    secret.write_text("0123456789abcdef" * 4)
    cluster = new_cluster(nodes=1, cluster_secret_file=secret)
    previous_tree = extract(WITHOUT_INTRODUCTIONS, tmp_path)
    rows = FleetLoad("root.fleet", devices=4, devices_max=4)
    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", previous_tree)
    cluster.loopback.start()
    cluster.add()
    monkeypatch.setattr("iotdb_cluster.cli.local_cluster.loopback.CHECKOUT", ROOT)

    def has_identity() -> bool:
        return any(b"identify_cluster" in path.read_bytes() for path in cluster.directory.rglob("segment-*.log"))

    for number in (2, 1):
        cluster.kill(number)
    assert not has_identity()
    cluster.loopback.start()
    for port in cluster.ports:
        rows.write(port)
    deadline = time.monotonic() + TIMEOUT_S
    while not has_identity():
        assert time.monotonic() < deadline, cluster.tails()
        time.sleep(0.2)
    rows.check(cluster.ports[0])
