"""Fixtures for links in memory, and a check for all tests of links."""

import logging
from collections.abc import Iterator

import pytest

from iotdb_cluster.coordinator.links import linked_table, reconnection, sender, site_tables
from iotdb_cluster.runtime.tasks import cancel_and_wait
from tests.coordinator.links.memory_link import MemoryLink
from tests.coordinator.links.memory_nodes import MemoryTrackers
from tests.simulator.world import Simulation


@pytest.fixture(autouse=True)
def no_internal_errors(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail if a sender has crashed. The next one would hide that by repeating its work."""
    yield
    records = (record for record in caplog.get_records("call") if record.name == reconnection.logger.name)
    assert [record.exc_text for record in records if record.levelno >= logging.ERROR] == []


@pytest.fixture
def precision() -> str:
    return "ms"


@pytest.fixture
def link(monkeypatch: pytest.MonkeyPatch, precision: str) -> Iterator[MemoryLink]:
    """A link that has not started, to a center with this precision."""
    for module in (sender, reconnection, linked_table):
        monkeypatch.setattr(module, "LinkTrackers", MemoryTrackers)
    for module in (sender, site_tables):
        monkeypatch.setattr(module, "TableRowStore", lambda services: services.refreshing.node.store)
    with Simulation(1) as simulation:
        yield (link := MemoryLink(simulation, precision))
        simulation.run(cancel_and_wait(*link.edge.jobs.values()))


@pytest.fixture
def current(link: MemoryLink) -> MemoryLink:
    """A link that has sent the rows of meter `a` at the times 0 to 19."""
    link.insert(range(20))
    link.start()
    link.assert_equal()
    return link
