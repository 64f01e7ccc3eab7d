"""The repository commands of nodetool against real nodes and a real S3 server."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from unittest.mock import patch

import pytest

from bench.backup.repositories import BucketFiles
from bench.harness.s3 import INSTALL_HINT, s3_server, weed_program
from tests.cluster.backup.test_backup import fill, query_results, refusal, tool
from tests.support.commands import run_nodetool
from tests.support.processes import Processes
from tests.support.replay import TranscriptSession

pytestmark = [
    pytest.mark.slow(seconds=25),
    pytest.mark.skipif(not weed_program() and not os.environ.get("CI"), reason=INSTALL_HINT),
]
REPOSITORY = ("--repository", BucketFiles.location)


def test_snapshots_in_s3_are_listed_pruned_restored_and_verified(
    new_cluster: Callable[..., Processes], tmp_path: Path
) -> None:
    with s3_server(tmp_path / "s3") as client, new_cluster(nodes=2, replication=1) as cluster:
        peer, files = TranscriptSession("127.0.0.1", cluster.ports[0], {}), BucketFiles(client)
        fill(peer)
        expected = query_results(cluster)
        assert "is not a backup repository" in refusal(cluster, "backups", *REPOSITORY)
        assert "create the bucket" in refusal(cluster, "backup", "--repository", "s3://missing")
        first, second = (tool(cluster, "backup", *REPOSITORY, node=node) for node in (1, 2))
        assert second["added_bytes"] < first["added_bytes"] / 2
        assert re.search(
            f"{first['snapshot']}.*\n{second['snapshot']}", run_nodetool(cluster, "backups", *REPOSITORY).stdout
        )
        sizes, planned = files.sizes(), tool(cluster, "prune", *REPOSITORY, "--keep-last", "1", "--dry-run")
        assert (planned["removed"], files.sizes()) == ([first["snapshot"]], sizes)
        assert tool(cluster, "prune", *REPOSITORY, "--keep-last", "1") == planned
        assert peer.run_sql("DELETE STORAGE GROUP root.plant") == ["ok"]
        peer.close()
        assert tool(cluster, "restore", *REPOSITORY, "--database", "root.plant")["snapshot"] == second["snapshot"]
        assert query_results(cluster) == expected

        assert tool(cluster, "verify", *REPOSITORY)["ok"]
        files.take(next(key for key in files.sizes() if "/objects/" in key))
        verified = run_nodetool(cluster, "verify", *REPOSITORY)
        assert (verified.returncode, "is missing" in verified.stdout) == (3, True)
        followed = run_nodetool(cluster, "job")
        assert (followed.returncode, followed.stdout) == (3, verified.stdout)
        assert "no job is running" in refusal(cluster, "job", "--cancel")

        cluster.kill(2)
        with patch.dict(os.environ, AWS_SECRET_ACCESS_KEY="wrong"):  # node 2 uploads its own group
            cluster.launch(2)
        cluster.wait()
        assert "node 2: s3://" in refusal(cluster, "backup", "--repository", f"{files.location}2")

        key, secret = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
        assert "without credentials" in refusal(cluster, "backup", "--repository", f"s3://{key}:{secret}@backups/x")
        logs = "".join(path.read_text() for path in cluster.directory.rglob("logs/*.log"))
        assert ("prune job" in logs, key in logs, secret in logs) == (True, False, False)
