"""At the center, no grant by tag on a database reveals the neighbors' values in the copy of a view."""

from collections.abc import Iterator

import pytest
from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.links import receiver
from iotdb_cluster.links.messages import Welcome
from tests.support.linked_clusters import PASSWORD, LinkedClusters, ScriptedCluster

CONDITIONS = {"of_site": "site = 'north'", "of_park": "park = 'p1'", "of_turbine": "turbine = 'T1'"}
EVERYONE = set(CONDITIONS)
OWN = "avg(kw)"
OF_PARK = "avg(avg(kw)) OVER (PARTITION BY date_bin(1h, time), park)"
OF_ALL = "avg(avg(kw)) OVER (PARTITION BY date_bin(1h, time))"
DAILY = "SELECT date_bin(1d, time) AS time, site, park, turbine, max(usual) AS usual FROM peers GROUP BY 1, 2, 3, 4"


def define(edge: ScriptedCluster, usual: str) -> None:
    edge(
        "CREATE OR REPLACE MATERIALIZED VIEW peers AS "
        f"SELECT date_bin(1h, time) AS time, park, turbine, {usual} AS usual FROM scada GROUP BY 1, 2, 3"
    )
    edge("REFRESH MATERIALIZED VIEW peers")


def fill(edge: ScriptedCluster) -> None:
    edge("CREATE TABLE scada (park TAG, turbine TAG, kw DOUBLE)")
    edge("INSERT INTO scada VALUES (0, 'p1', 'T1', 10), (0, 'p1', 'T2', 30), (0, 'p2', 'T3', 80)")


def readers(pair: LinkedClusters, table: str = "peers") -> set[str]:
    """Return the users of the center who get any row of a table."""

    def has_rows(user: str) -> bool:
        try:
            return bool(pair.run(pair.center.execute(f"SELECT * FROM {table}", user=user)))
        except CallerError as error:
            if "do not cover it" not in str(error):
                raise
            return False

    return set(filter(has_rows, CONDITIONS))


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters() as pair:
        fill(pair.edge)
        for user, condition in CONDITIONS.items():
            pair.center(f"CREATE USER {user} '{PASSWORD}'")
            pair.center(f"GRANT SELECT ON DATABASE fleet WHERE {condition} TO USER {user}")
        pair.link()
        yield pair


@pytest.mark.parametrize(
    ("usual", "expected"), [(OWN, EVERYONE), (OF_PARK, {"of_site", "of_park"}), (OF_ALL, {"of_site"})]
)
def test_a_copy_and_its_views_have_the_private_tags_of_the_view(
    pair: LinkedClusters, usual: str, expected: set[str]
) -> None:
    define(pair.edge, usual)
    pair.flush()
    pair.center(f"CREATE MATERIALIZED VIEW daily AS {DAILY}")
    pair.center("REFRESH MATERIALIZED VIEW daily")
    pair.center("CREATE ALERT high ON peers WHEN usual > 0")
    pair.center("REFRESH ALERT high")
    pair.center.restart()
    assert [readers(pair, table) for table in ("scada", "peers", "daily", "high")] == [EVERYONE, *[expected] * 3]

    pair.center("GRANT SELECT ON peers WHERE turbine = 'T1' TO USER of_turbine")
    assert readers(pair) == expected | {"of_turbine"}


def test_another_query_narrows_the_copy_and_its_views_for_good(pair: LinkedClusters) -> None:
    define(pair.edge, OWN)
    pair.flush()
    pair.center(f"CREATE MATERIALIZED VIEW daily AS {DAILY}")
    pair.center("REFRESH MATERIALIZED VIEW daily")
    assert readers(pair) == readers(pair, "daily") == EVERYONE

    define(pair.edge, OF_PARK)
    pair.flush()
    assert pair.center("SELECT usual FROM peers WHERE turbine = 'T1'") == [(20.0,)]
    assert readers(pair) == {"of_site", "of_park"}
    assert "of_turbine" not in readers(pair, "daily")

    south = pair.add_edge(11)
    fill(south)
    define(south, OWN)
    pair.add_site("south")
    pair.link(site="south", edge=south)
    south("FLUSH LINK center")
    assert readers(pair) == {"of_site", "of_park"}


def test_the_limit_follows_renamed_tags(pair: LinkedClusters) -> None:
    define(pair.edge, OWN)
    pair.flush()
    pair.center("ALTER TABLE peers RENAME COLUMN park TO area")
    define(pair.edge, OF_PARK)
    pair.flush()
    assert readers(pair) == {"of_site", "of_park"}


def test_an_undo_keeps_the_limit_of_the_rows_that_it_merges(pair: LinkedClusters) -> None:
    define(pair.edge, OWN)
    pair.flush()
    pair.center("DROP TABLE peers")
    define(pair.edge, OF_PARK)
    pair.flush()
    pair.edge("DROP LINK center")
    pair.center(f"UNDO {pair.center('SHOW UNDO')[0][0]}")
    assert pair.center("SELECT usual FROM peers WHERE turbine = 'T1'") == [(20.0,)]
    assert readers(pair) == {"of_site", "of_park"}


def test_an_earlier_center_does_not_get_the_view(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(receiver, "Welcome", lambda *fields: structs.replace(Welcome(*fields), has_level_12=False))
    with LinkedClusters() as pair:
        fill(pair.edge)
        define(pair.edge, OF_PARK)
        pair.link()
        with pytest.raises(CallerError, match=r"values of neighbors .* upgrade all its nodes"):
            pair.flush()
        pair.wait(10_000)
        assert [row[0] for row in pair.center("SHOW TABLES")] == ["scada"]
