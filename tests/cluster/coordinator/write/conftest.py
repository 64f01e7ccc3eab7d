"""One node with all write interfaces, shared by the tests of a module."""

from collections.abc import Iterator
from contextlib import closing
from types import ModuleType

import pytest

from tests.cluster.coordinator.write.interfaces import Target, reserved_port


@pytest.fixture(scope="module")
def target(processes: ModuleType, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Target]:
    with reserved_port() as port:
        keys = {"enable_mqtt_service": "true", "mqtt_port": port}
        with processes.Processes(tmp_path_factory.mktemp("writes"), nodes=1, **keys) as cluster:
            node = Target(cluster, port)
            with closing(node.admin):
                yield node
        assert cluster.complaints() == []
