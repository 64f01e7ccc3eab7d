"""Data with us or ns precision from a release that assumed milliseconds for partitions and TTLs."""

import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support import processes
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

DATA = Path(__file__).parent / "d08a80a"
EVERYTHING = "SELECT * FROM root.plant.d1"


@pytest.mark.parametrize("unit", ["us", "ns"])
def test_released_us_and_ns_data_opens_and_can_be_restored_into_a_new_cluster(
    unit: str, tmp_path: Path, new_cluster: Callable[..., Processes]
) -> None:
    home, backup = tmp_path / "home", str(tmp_path / "backup")
    with tarfile.open(DATA / f"{unit}.tar.xz") as archive:
        archive.extractall(home)
    with Processes(home, timestamp_precision=unit) as cluster:
        words = ("-p", str(cluster.ports[0]), "-format", "csv", "-disableISO8601", "-f", str(home / "questions.sql"))
        assert processes.run_tool("cli", *words).stdout == (DATA / f"{unit}.csv").read_text()
        assert "restore a backup of it into a new cluster" in cluster.log(1)
        peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
        # A TTL that had no effect in that release has none here, until it is set again.
        assert len(peer.run_sql("SELECT * FROM root.fading.d1")) == 3
        assert cluster.nodetool("backup", backup).returncode == 0
        assert peer.run_sql("SET TTL TO root.fading 3600000") == ["ok"]
        assert len(peer.run_sql("SELECT * FROM root.fading.d1")) == 1
        assert peer.run_sql("SHOW ALL TTL")[-1] == '"root.fading" | 3600000'
        expected = peer.run_sql(EVERYTHING)
        peer.close()
        assert not cluster.complaints()
    with new_cluster(nodes=1, timestamp_precision=unit) as other:
        run = other.nodetool("restore", backup)
        assert run.returncode == 0, run.stderr
        peer = TranscriptSession("127.0.0.1", other.ports[0], {})
        assert peer.run_sql(EVERYTHING) == expected
        assert len(peer.run_sql("SELECT * FROM root.fading.d1")) == 3
        peer.close()
        first, last = (row.split(" | ")[0] for row in (expected[1], expected[-1]))
        run = other.nodetool("partition", "-path", "root.plant", "-st", first, "-et", last)
        assert run.stdout.count("DATA<") == 1
