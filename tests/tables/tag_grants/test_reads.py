"""What a limited user reads: tables, listings, plans and all kinds of views."""

from unittest.mock import patch

import pytest

from iotdb_cluster.common.cache import clear_caches
from iotdb_cluster.coordinator.read.query_queue import QueryQueue
from iotdb_cluster.table_sql.execute import plan_cache
from iotdb_cluster.tables.scans import granted_pages
from tests.support.fast_path import set_fast_path
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import DENIED, EVERY_VALUE, NORTH, create_rooms, refusal, values

OWN_UNIT = "GRANT SELECT ON DATABASE plant WHERE unit = current_user TO ROLE staff"
HOURLY = "CREATE MATERIALIZED VIEW {} AS SELECT date_bin(1h, time) AS time, {}, sum(v) AS v FROM rooms GROUP BY 1, 2"


@pytest.mark.parametrize(("values_max", "search_count"), [(0, 2), (1, 4)], ids=["one list", "a list for each user"])
def test_limited_users_share_a_plan_but_no_devices(
    root: SqlSession, acme: SqlSession, bolt: SqlSession, values_max: int, search_count: int
) -> None:
    root(OWN_UNIT)
    clear_caches()
    with (
        patch("iotdb_cluster.tables.scans.devices.SEARCHED_VALUES_MAX", values_max),
        patch.object(plan_cache, "late_translation", wraps=plan_cache.late_translation) as plans,
        patch.object(granted_pages, "granted_positions", wraps=granted_pages.granted_positions) as searches,
    ):
        for _ in range(3):
            results = [values(sql, "rooms WHERE upper(site) LIKE '%TH'") for sql in (root, acme, bolt)]
            assert results == [[1, 2, 3, 4], [1, 3], [2]]
    assert (plans.call_count, searches.call_count) == (2, search_count)  # a search is cached once its list is
    root("INSERT INTO rooms(time, unit, v) VALUES (1, 'bolt', 7)")
    assert values(bolt) == [2, 7]


def test_counts_errors_and_plans_reveal_no_other_device(root: SqlSession, acme: SqlSession) -> None:
    root(OWN_UNIT)
    root("FLUSH")
    assert acme("COUNT DEVICES FROM rooms") == [(2,)]
    assert acme("SHOW DEVICES FROM rooms WHERE CAST(model AS INT32) > 1") == [("south", "acme", "3")]
    assert "secret" in refusal(root, "SELECT v FROM rooms WHERE CAST(model AS INT32) > 0")
    assert values(acme, "rooms WHERE CAST(model AS INT32) > 0") == [1, 3]
    full, limited = (str(sql("EXPLAIN ANALYZE SELECT v FROM rooms")) for sql in (root, acme))
    assert "Devices selected: 2" in limited
    assert "Rows read: 2" in limited
    assert "Shards" in full
    assert "Shards" not in limited
    assert "Pages" not in limited


def test_devices_are_listed_in_the_order_of_an_unlimited_user(root: SqlSession, acme: SqlSession) -> None:
    sites = ["", "*", "a", "a b", "a-1", "a1", "aZ", "a_", "Z", "é"]
    root("INSERT INTO rooms(time, site, unit, v) VALUES " + ", ".join(f"(1, '{site}', 'u', 0)" for site in sites))
    root(f"GRANT SELECT ON rooms WHERE site IN {tuple(sites)} TO USER acme")
    assert acme("SHOW DEVICES FROM rooms") == [row for row in root("SHOW DEVICES FROM rooms") if row[0] in sites]


def test_pages_list_each_granted_device_once_if_trailing_tags_are_null(root: SqlSession, acme: SqlSession) -> None:
    root("INSERT INTO rooms(time, site, v) VALUES (1, 'a', 0), (1, 'a-1', 0), (1, 'a-2', 0)")
    root("INSERT INTO rooms(time, site, unit, v) VALUES (1, 'a', 'u', 0), (1, 'a-1', 'u', 0)")
    root("GRANT SELECT ON rooms WHERE site IN ('a', 'a-1') TO USER acme")
    devices = [row[:2] for offset in range(5) for row in acme(f"SHOW DEVICES FROM rooms OFFSET {offset} LIMIT 1")]
    assert sorted(devices, key=str) == [("a", "u"), ("a", None), ("a-1", "u"), ("a-1", None)]


def test_sizes_and_other_users_statements_stay_hidden(root: SqlSession, acme: SqlSession) -> None:
    root(OWN_UNIT)
    root("FLUSH")
    assert root("TABLE information_schema.table_disk_usage")
    for name in ("table_disk_usage", "statements", "queries"):
        assert acme(f"TABLE information_schema.{name}") == []


def test_global_privileges_do_not_lift_a_condition(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    root(OWN_UNIT)
    SqlSession(trial, tables=False)("GRANT SYSTEM, SECURITY ON root.** TO USER acme")
    assert "WITH GRANT OPTION" in refusal(acme, "GRANT SELECT ON rooms TO USER acme")
    assert (values(acme), acme("TABLE information_schema.table_disk_usage")) == ([1, 3], [])
    root("REVOKE SYSTEM, SECURITY FROM USER acme")


def test_shortcuts_for_long_lists_keep_to_the_grant(root: SqlSession, acme: SqlSession, bolt: SqlSession) -> None:
    root(f"GRANT SELECT {NORTH} TO ROLE staff")
    root("GRANT SELECT ON rooms WHERE unit = 'acme' TO USER acme")
    with patch("iotdb_cluster.tables.scans.devices.SEARCHED_DEVICES_MIN", 1):
        assert "without listing" in str(root("EXPLAIN ANALYZE SELECT sum(v) FROM rooms"))
        assert [sql("SELECT sum(v) FROM rooms") for sql in (root, acme, bolt)] == [[(21,)], [(6,)], [(3,)]]
        assert [values(sql, "(SELECT v FROM rooms LIMIT 5)") for sql in (acme, bolt)] == [[1, 2, 3], [1, 2]]


def test_a_table_without_the_tag_is_not_covered(root: SqlSession, acme: SqlSession) -> None:
    root("CREATE TABLE prices (unit TAG, site ATTRIBUTE, v DOUBLE)")
    root(f"GRANT ALL {NORTH} TO USER acme")
    assert [row[0] for row in acme("SHOW TABLES")] == ["rooms"]
    for text in ("TABLE @", "DESC @", "COUNT DEVICES FROM @", "DELETE FROM @", "INSERT INTO @(site) VALUES ('north')"):
        assert acme.code(text.replace("@", "prices")) == DENIED


def test_saved_queries_have_only_the_readers_devices(root: SqlSession, acme: SqlSession, bolt: SqlSession) -> None:
    root("CREATE TABLE prices (v DOUBLE)")
    root("CREATE VIEW total AS SELECT sum(v) AS v FROM rooms")
    root("CREATE VIEW nested AS SELECT v FROM total")
    root("CREATE VIEW costs AS SELECT unit, prices.v FROM rooms, prices")
    root("CREATE VIEW customers AS SELECT 'bolt' AS unit")
    root(OWN_UNIT)
    assert [values(sql, "nested") for sql in (root, acme, bolt)] == [[21], [4], [2]]
    assert [row[0] for row in acme("SHOW TABLES")] == ["nested", "rooms", "total"]
    assert acme.code("TABLE costs") == acme.code("TABLE customers") == DENIED
    root("GRANT SELECT ON nested TO USER acme FORCE")
    assert (values(acme, "nested"), values(acme, "total")) == ([21], [4])


def test_a_limited_owners_view_has_only_the_owners_devices(
    root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    root("CREATE VIEW whole AS SELECT * FROM rooms")
    root(f"GRANT SELECT {NORTH} TO USER acme")
    root("GRANT CREATE, SELECT ON mine TO USER acme FORCE")
    root("GRANT SELECT ON DATABASE plant WHERE unit = 'acme' TO USER bolt")
    acme("CREATE VIEW mine AS SELECT v FROM rooms UNION ALL SELECT 10 * v FROM whole")
    assert [values(sql, "mine") for sql in (acme, root, bolt)] == [[1, 2, 10, 20], [1, 2, 10, 20], [1, 10]]
    root("CREATE VIEW twice AS SELECT v FROM mine UNION ALL SELECT -v FROM whole")
    assert values(root, "twice") == [*(-value for value in reversed(EVERY_VALUE)), 1, 2, 10, 20]
    root(f"REVOKE SELECT {NORTH} FROM USER acme")
    assert acme.code("TABLE mine") == DENIED


def test_materialized_views_are_limited_by_their_own_tags(root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    root("GRANT CREATE ON mine TO USER acme")
    for tag in ("site", "unit"):
        root(HOURLY.format(f"by_{tag}", tag))
    acme("REFRESH MATERIALIZED VIEW by_site")
    assert (values(acme, "by_site"), acme.code("TABLE by_unit")) == ([3], DENIED)
    assert "concerns all devices" in refusal(acme, HOURLY.format("mine", "site"))


def test_views_over_the_tree_apply_the_condition(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    tree = SqlSession(trial, tables=False)
    tree("INSERT INTO root.cold.north.acme(time, v) VALUES (1, 1.0)")
    tree("INSERT INTO root.cold.north.bolt(time, v) VALUES (1, 2.0)")
    tree("GRANT READ ON root.cold.** TO USER acme")
    root("CREATE VIEW paths (site TAG, unit TAG) AS root.cold.**")
    root(OWN_UNIT)
    assert (values(acme, "paths"), acme("SHOW DEVICES FROM paths")) == ([1], [("north", "acme")])
    assert values(acme, "paths WHERE site = 'none'") == []


def test_a_large_customer_does_not_keep_a_small_one_off_the_fast_path(monkeypatch: pytest.MonkeyPatch) -> None:
    with Trial(1, nodes=1, replication=1) as single:
        root = create_rooms(single)
        for user in ("acme", "bolt"):
            root(f"CREATE USER {user} 'secret'")
            root(f"GRANT SELECT ON rooms WHERE unit = current_user TO USER {user}")
        admissions = []
        for user, is_small in ("acme", False), ("bolt", True), ("acme", True):
            set_fast_path(monkeypatch, works=is_small)
            with patch.object(QueryQueue, "acquire", autospec=True, side_effect=QueryQueue.acquire) as queued:
                assert SqlSession(single, user=user)("SELECT v FROM rooms")
            admissions.append(queued.called)
        assert admissions == [True, False, True]


def test_unlimited_users_never_look_up_conditions(root: SqlSession, bolt: SqlSession) -> None:
    root(OWN_UNIT)
    root("GRANT ALL ON DATABASE plant TO USER bolt FORCE")
    with patch("iotdb_cluster.auth.state.AuthState.tag_grants") as lookups:
        bolt("INSERT INTO rooms(time, v) VALUES (1, 7)")
        bolt("UPDATE rooms SET v = 6 WHERE v = 7")
        assert values(bolt) == EVERY_VALUE
    assert not lookups.called


def test_only_the_values_of_granted_devices_last(root: SqlSession, acme: SqlSession, bolt: SqlSession) -> None:
    root(OWN_UNIT)
    held = [values(sql, "HOLD(DATA => rooms, SIZE => 1d) WHERE time = 5000") for sql in (root, acme, bolt)]
    assert held == [EVERY_VALUE, [1, 3], [2]]
