"""Renames at either end of a link: the center follows them or stops the table, and never stores a row twice."""

from collections.abc import Iterator

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.support.linked_clusters import LinkedClusters, ScriptedCluster
from tests.support.linked_meters import verify

ROWS = [(1, "h1", "a", 1.0), (2, "h1", "b", 2.0), (3, "h2", "a", 3.0)]
NEW_ROW = (4, "h2", "c", 4.0)


def fill(edge: ScriptedCluster, columns: str = "hall, meter, kw") -> None:
    edge(f"INSERT INTO m (time, {columns}) VALUES {', '.join(map(str, ROWS))}")


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters() as clusters:
        clusters.edge("CREATE TABLE m (hall TAG, meter TAG, kw DOUBLE)")
        fill(clusters.edge)
        clusters.link()
        clusters.flush()
        yield clusters


def rename(cluster: ScriptedCluster, *renames: str) -> None:
    for names in renames:
        cluster(f"ALTER TABLE m RENAME COLUMN {names} FORCE")


def create_link_again(pair: LinkedClusters) -> None:
    pair.edge("DROP LINK center")
    pair.accept_new_edge()
    pair.link()


def create_site_again(pair: LinkedClusters, tag: str = "site") -> None:
    pair.center("DROP SITE north")
    pair.center(f"CREATE SITE north USER north_gw INTO DATABASE fleet WITH (tag='{tag}')")
    pair.wait(15_000)


def assert_continues(pair: LinkedClusters, columns: str = "hall, meter, kw") -> None:
    """Assert that the center has each earlier row and a new one exactly once, in these columns."""
    edge_columns = ", ".join(row[0] for row in pair.edge("DESCRIBE m")[:4])
    pair.edge(f"INSERT INTO m ({edge_columns}) VALUES {NEW_ROW}")
    assert verify(pair)["m"][0] == "EQUAL"
    assert pair.center(f"SELECT time, {columns} FROM m ORDER BY time") == [*ROWS, NEW_ROW]


def assert_stops(pair: LinkedClusters, reason: str) -> None:
    with pytest.raises(CallerError, match=reason):
        pair.flush()
    assert pair.center("SELECT sum(kw) FROM m") == [(6.0,)]


@pytest.mark.parametrize("renames", [["meter TO id"], ["meter TO x", "hall TO meter", "x TO hall"]])
def test_a_new_link_follows_tags_that_were_renamed_at_the_edge(pair: LinkedClusters, renames: list[str]) -> None:
    rename(pair.edge, *renames)
    create_link_again(pair)
    assert_continues(pair)


def test_a_new_tag_cannot_take_the_column_of_a_renamed_one(pair: LinkedClusters) -> None:
    rename(pair.edge, "meter TO id")
    pair.edge("ALTER TABLE m ADD COLUMN meter TAG FORCE")
    create_link_again(pair)
    assert_stops(pair, "both 'id' and 'meter'")
    rename(pair.center, "meter TO id")
    assert_continues(pair, "hall, id, kw")


@pytest.mark.parametrize(
    ("renames", "columns"),
    [(["meter TO id"], "hall, id, kw"), (["meter TO x", "hall TO meter", "x TO hall"], "meter, hall, kw")],
)
def test_rows_and_deletes_follow_tags_that_were_renamed_at_the_center(
    pair: LinkedClusters, renames: list[str], columns: str
) -> None:
    rename(pair.center, *renames)
    assert_continues(pair, columns)
    pair.center.restart()
    pair.edge("DELETE FROM m WHERE meter = 'a'")
    pair.wait(15_000)
    pair.flush()
    assert pair.center(f"SELECT time, {columns} FROM m ORDER BY time") == [ROWS[1], NEW_ROW]


def test_a_site_that_is_created_again_follows_a_tag_that_was_renamed_at_the_center(pair: LinkedClusters) -> None:
    rename(pair.center, "meter TO id")
    create_site_again(pair)
    assert_continues(pair, "hall, id, kw")
    assert [row[0] for row in pair.center("DESC m")] == ["time", "site", "hall", "id", "kw"]


def test_a_renamed_tag_whose_name_was_reused_stops_a_site_that_is_created_again(pair: LinkedClusters) -> None:
    rename(pair.center, "meter TO id")
    pair.center("ALTER TABLE m ADD COLUMN meter TAG FORCE")
    create_site_again(pair)
    assert_stops(pair, "have the tag 'id', but the edge sends 'meter'")
    rename(pair.center, "meter TO unused", "id TO meter")
    assert_continues(pair)


def add_south(pair: LinkedClusters, columns: str, row: str) -> ScriptedCluster:
    south = pair.add_edge(11)
    pair.add_site("south")
    south(f"CREATE TABLE m ({columns})")
    south(f"INSERT INTO m VALUES {row}")
    pair.link(site="south", edge=south)
    return south


def test_a_new_site_follows_labels_that_were_renamed_at_the_center(pair: LinkedClusters) -> None:
    pair.center("ALTER TABLE m ADD COLUMN model ATTRIBUTE")
    rename(pair.center, "meter TO id", "model TO kind")
    south = add_south(pair, "meter TAG, model ATTRIBUTE, kw DOUBLE", "(9, 'z', 'A1', 9.0)")
    south("FLUSH LINK center")
    assert pair.center("SELECT * FROM m WHERE time = 9") == [(9, "south", None, "z", 9.0, "A1")]
    assert [row[1] for row in south("VERIFY LINK center")] == ["EQUAL"]


@pytest.mark.parametrize(("columns", "category"), [("meter TAG, id TAG", "TAG"), ("meter STRING, id TAG", "FIELD")])
def test_a_site_does_not_reuse_the_earlier_name_of_a_tag(pair: LinkedClusters, columns: str, category: str) -> None:
    rename(pair.center, "meter TO id")
    south = add_south(pair, columns, "(9, 'y', 'z')")
    with pytest.raises(CallerError, match="add the column 'meter' there"):
        south("FLUSH LINK center")
    pair.center(f"ALTER TABLE m ADD COLUMN meter STRING {category} FORCE")
    south("FLUSH LINK center")
    assert pair.center("SELECT meter, id FROM m WHERE time = 9") == [("y", "z")]


def test_the_tags_of_another_edge_are_matched_by_name(pair: LinkedClusters) -> None:
    pair.edge("DROP LINK center")
    pair.edge = pair.add_edge(11)
    pair.edge("CREATE TABLE m (id TAG, hall TAG, kw DOUBLE)")
    fill(pair.edge, "hall, id, kw")
    pair.accept_new_edge()
    pair.link()
    assert_stops(pair, "have the tag 'meter', but the edge sends 'id'")
    rename(pair.edge, "id TO meter")
    assert verify(pair)["m"][0] == "EQUAL"
    assert pair.center("SELECT time, hall, meter, kw FROM m ORDER BY time") == ROWS


def test_each_end_can_add_its_own_tags(pair: LinkedClusters) -> None:
    pair.center("ALTER TABLE m ADD COLUMN forecast TAG")
    pair.center("INSERT INTO m (time, site, forecast, kw) VALUES (9, 'north', 'high', 10.0)")
    pair.edge("ALTER TABLE m ADD COLUMN phase TAG")
    pair.edge("INSERT INTO m (time, phase, kw) VALUES (9, 'l1', 100.0)")
    pair.flush()
    assert pair.center("SELECT sum(kw) FROM m") == [(116.0,)]


def test_another_site_tag_stops_the_table_until_the_first_is_renamed(pair: LinkedClusters) -> None:
    create_site_again(pair, "origin")
    assert_stops(pair, ": rename 'site' to 'origin'")
    pair.center("ALTER TABLE m ADD COLUMN origin TAG FORCE")
    assert_stops(pair, "another name and rename 'site' to 'origin'")
    rename(pair.center, "origin TO unused", "site TO origin")
    assert_continues(pair)


def test_a_renamed_site_tag_stops_the_table_until_the_site_has_it(pair: LinkedClusters) -> None:
    rename(pair.center, "site TO origin")
    pair.center("ALTER TABLE m ADD COLUMN site TAG FORCE")
    assert_stops(pair, "was renamed to 'origin'")
    create_site_again(pair, "origin")
    assert_continues(pair)


def test_a_field_that_was_renamed_at_the_center_is_sent_again(pair: LinkedClusters) -> None:
    rename(pair.center, "kw TO power")
    pair.flush()
    assert pair.center("SELECT sum(kw), sum(power) FROM m") == [(6.0, 6.0)]
    pair.center("DROP TABLE m")
    assert not pair.center.state.sites.named("north").bindings


@pytest.mark.parametrize("is_north_first", [True, False])
def test_renaming_a_conflicting_column_lets_both_sites_send(pair: LinkedClusters, is_north_first: bool) -> None:
    south = add_south(pair, "meter TAG, kw STRING", "(9, 'a', 'high')")
    with pytest.raises(CallerError, match="rename it at the center"):
        south("FLUSH LINK center")
    edges = [pair.edge, south] if is_north_first else [south, pair.edge]
    for edge in edges:
        edge("ALTER LINK center PAUSE")
    rename(pair.center, "kw TO power")
    pair.edge(f"INSERT INTO m VALUES {NEW_ROW}")
    for edge in edges:
        edge("ALTER LINK center RESUME")
        edge("FLUSH LINK center")
    expected = [*((row[3], None) for row in (*ROWS, NEW_ROW)), (None, "high")]
    assert pair.center("SELECT power, kw FROM m ORDER BY time") == expected
    pair.center("DROP SITE south")
    create_link_again(pair)
    assert verify(pair)["m"][0] == "EQUAL"
