"""The cluster that the guide's first command creates."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.cli.local_cluster.loopback import LoopbackCluster
from tests.cli.moving.guide import Guide, commands_of
from tests.support.processes import free_offset


@pytest.fixture(scope="module")
def guide(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Guide]:
    guide = Guide(tmp_path_factory.mktemp("moving"), free_offset())
    try:
        guide.run(*commands_of("Create the cluster"))
        yield guide
    finally:
        for cluster_file in guide.directory.glob("*/cluster.json"):
            cluster = LoopbackCluster(cluster_file.parent)
            cluster.stop(cluster.members, quietly=True)
