"""The settings that a node takes over when it is added to a local cluster."""

from collections.abc import Callable

import pytest

from iotdb_cluster.cluster.config.keys import ENGINE_FILE
from iotdb_cluster.cluster.config.property_files import parse_properties
from tests.support.processes import Processes


@pytest.mark.slow
def test_an_added_node_inherits_limits_but_no_ports_or_memory(new_cluster: Callable[..., Processes]) -> None:
    inherited = {"undo_retention_ms": "604800000", "account_max_new_devices_per_day": "7", "postgres_read_only": "true"}
    own = {"enable_influx_port": "true", "memtable_memory_mb": "77", "admin_password": "not-for-node2"}
    with new_cluster(nodes=1) as cluster:
        lines = (f"{name}={value}\n" for name, value in (inherited | own).items())
        (cluster.member(1).conf / ENGINE_FILE).write_text("".join(lines))
        cluster.add()
        text = (cluster.member(2).conf / ENGINE_FILE).read_text()
        assert {name: value for _, name, value in parse_properties(text)} == inherited
