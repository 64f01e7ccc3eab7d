"""Links send reference tables with their kind, so that the center's TTL cannot drop facts."""

from collections.abc import Iterator

import pytest
from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.links import receiver
from iotdb_cluster.links.messages import Welcome
from tests.support.linked_clusters import LinkedClusters
from tests.support.linked_meters import verify

TERMS = [(-5, "T1", 0.5), (7_000_000_000_000, "T1", 0.25)]


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters() as pair:
        pair.center("ALTER DATABASE fleet SET PROPERTIES ttl=30d")
        pair.edge("CREATE REFERENCE TABLE turbines (turbine TAG, rated DOUBLE)")
        pair.edge("INSERT INTO turbines VALUES ('T1', 2000), ('T2', 3000)")
        yield pair


def test_all_facts_arrive_despite_the_ttl_and_since(pair: LinkedClusters) -> None:
    pair.edge("CREATE REFERENCE TABLE terms (since TIME, turbine TAG, price DOUBLE)")
    pair.edge(f"INSERT INTO terms VALUES {TERMS[0]}")
    pair.link(f"since={pair.now_ms}")
    pair.flush()
    pair.edge(f"INSERT INTO terms VALUES {TERMS[1]}")
    pair.edge("INSERT INTO turbines VALUES ('T1', 2300), ('T3', 1)")
    pair.edge("DELETE FROM turbines WHERE turbine = 'T2'")
    pair.flush()
    assert pair.center("SELECT * FROM turbines ORDER BY 2") == [("north", "T1", 2300.0), ("north", "T3", 1.0)]
    assert pair.center("SELECT since, turbine, price FROM terms ORDER BY 1") == TERMS
    assert [(row[1], row[4]) for row in pair.center("SHOW TABLES DETAILS")] == [("INF", "REFERENCE TABLE")] * 2
    assert {row[0] for row in verify(pair).values()} == {"EQUAL"}


def test_the_center_follows_a_table_that_becomes_dated(pair: LinkedClusters) -> None:
    pair.link()
    pair.flush()
    pair.edge("ALTER TABLE turbines ADD COLUMN since TIME")
    pair.edge("INSERT INTO turbines VALUES (9, 'T1', 2300)")
    pair.flush()
    assert pair.center("SELECT since, rated FROM turbines ORDER BY 1, 2") == [(0, 2000.0), (0, 3000.0), (9, 2300.0)]


def test_an_ordinary_table_of_the_center_takes_no_facts(pair: LinkedClusters) -> None:
    pair.center("CREATE TABLE turbines (site TAG, turbine TAG, rated DOUBLE)")
    pair.link()
    with pytest.raises(CallerError, match="an undated reference table at the edge, but an ordinary table"):
        pair.flush()
    pair.center("DROP TABLE turbines")
    pair.wait(120_000, 130_000)
    pair.flush()
    assert pair.center("SELECT count(*) FROM turbines") == [(2,)]


def test_an_earlier_center_gets_only_the_other_tables(pair: LinkedClusters, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiver, "Welcome", lambda *fields: structs.replace(Welcome(*fields), has_level_12=False))
    pair.edge("CREATE TABLE yields (turbine TAG, kwh DOUBLE)")
    pair.edge("INSERT INTO yields VALUES (now(), 'T1', 5)")
    pair.link()
    with pytest.raises(CallerError, match="upgrade all its nodes"):
        pair.flush()
    pair.wait(10_000)
    assert "upgrade all its nodes" in str(pair.edge("SHOW LINKS"))
    assert [row[0] for row in pair.center("SHOW TABLES")] == ["yields"]
    assert pair.center("SELECT kwh FROM yields") == [(5.0,)]

    monkeypatch.undo()
    pair.center.restart()
    pair.wait(120_000, 130_000)
    assert pair.center("SELECT count(*) FROM turbines") == [(2,)]
