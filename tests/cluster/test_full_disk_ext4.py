"""A node keeps running and can restart on a real ext4 file system without a free block."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

SIZE_MIB = 700  # a sparse image file


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """An ext4 mount for the first cluster of `new_cluster`. The test is skipped if mounting is not permitted."""
    image, path = tmp_path / "ext4", tmp_path / "cluster0"
    path.mkdir()
    with image.open("wb") as file:
        file.truncate(SIZE_MIB << 20)
    for command in (["mkfs.ext4", "-q", "-m", "0", image], ["mount", "-o", "loop", image, path]):
        try:
            done = subprocess.run(command, capture_output=True, text=True, check=False)
        except FileNotFoundError as error:
            pytest.skip(str(error))
        if done.returncode:
            pytest.skip(f"no ext4 can be mounted: {done.stderr.strip()}")
    yield path
    subprocess.run(["umount", "-l", path], check=True)


def fill(disk: Path) -> None:
    """Use up all free blocks of a file system."""
    size = 1 << 20
    with (disk / "others").open("ab", buffering=0) as file:
        while size >= 512:
            try:
                file.write(bytes(size))
                os.fsync(file)
            except OSError:
                size //= 2


def test_a_node_starts_again_on_a_full_disk(small_disk: Path, new_cluster: Callable[..., Processes]) -> None:
    cluster = new_cluster(nodes=1, replication=1)
    cluster.loopback.start()
    peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
    for number in range(100):
        assert peer.run_sql(f"INSERT INTO root.full.d(timestamp, s) VALUES ({number}, {number}.5)") == ["ok"]
    fill(small_disk)
    time.sleep(1)  # free space is checked twice a second
    assert peer.run_sql("INSERT INTO root.full.d(timestamp, s) VALUES (100, 1.5)")[0] == "error 413"
    assert peer.run_sql("FLUSH")[0] == "error 413"
    assert peer.run_sql("SELECT count(s) FROM root.full.d")[1] == "100"
    for end in (lambda: cluster.kill(1), cluster.stop):
        peer.close()
        end()
        fill(small_disk)
        cluster.launch(1)
        cluster.wait_for(1)
        peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
        assert peer.run_sql("SELECT count(s) FROM root.full.d")[1] == "100"
    (small_disk / "others").unlink()
    time.sleep(1)
    assert peer.run_sql("INSERT INTO root.full.d(timestamp, s) VALUES (100, 1.5)") == ["ok"]
    assert peer.run_sql("FLUSH") == ["ok"]
    peer.close()
    assert cluster.complaints() == []
