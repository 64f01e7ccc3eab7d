"""The messenger under test, and a certificate for its sinks."""

import ssl
from collections.abc import Iterator
from pathlib import Path

import pytest

from iotdb_cluster.runtime.world import RealWorkers
from iotdb_cluster.server.messages.messenger import NetworkMessenger
from tests.support.certificates import make_authority, make_certificate
from tests.support.message_sinks import server_context


@pytest.fixture
def workers() -> Iterator[RealWorkers]:
    workers = RealWorkers()
    yield workers
    workers.close()


@pytest.fixture
def messenger(workers: RealWorkers) -> NetworkMessenger:
    return NetworkMessenger(workers)


@pytest.fixture(scope="session")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return make_authority(tmp_path_factory.mktemp("authority"))


@pytest.fixture(scope="session")
def tls(authority: Path) -> ssl.SSLContext:
    return server_context(**make_certificate(authority.parent))
