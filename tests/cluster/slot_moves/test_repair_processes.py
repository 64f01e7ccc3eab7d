"""A bit flip in one of three real nodes causes no wrong result, and the replicas end up equal."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = pytest.mark.slow

REPAIR_S_MAX = 90
QUERY = "SELECT s FROM root.flip.d"


def shard_files(directory: Path) -> list[Path]:
    return sorted(path for path in directory.rglob("*.chunk") if path.parent.parent.name == "units")


def test_corrupt_chunk_file_is_repaired_from_other_nodes(new_cluster: Callable[..., Processes]) -> None:
    with new_cluster(nodes=3, replication=3) as cluster:
        peer = TranscriptSession("127.0.0.1", cluster.ports[0], {})
        for step in range(300):
            peer.run_sql(f"INSERT INTO root.flip.d(timestamp, s) VALUES ({step * 1_000}, {step * 1.5})")
        peer.run_sql("FLUSH")
        expected = peer.run_sql(QUERY)
        assert len(expected) > 300
        peer.close()
        cluster.kill(2)
        for path in shard_files(cluster.member(2).directory):
            data = bytearray(path.read_bytes())
            data[len(data) // 3] ^= 16
            path.write_bytes(bytes(data))
        cluster.launch(2)
        cluster.wait()
        begun = time.monotonic()
        while True:
            for port in cluster.ports:
                peer = TranscriptSession("127.0.0.1", port, {})
                assert peer.run_sql(QUERY) == expected
                peer.close()
            done = cluster.nodetool("digest", timeout_s=90)
            if done.returncode == 0 and "is repaired with a copy" in cluster.log(2):
                break
            assert time.monotonic() - begun < REPAIR_S_MAX, cluster.tails()
            time.sleep(1)
