"""No grant by tag on a database reveals a neighbor's values or a joined price, by any route."""

import re
from unittest.mock import patch

import pytest

from iotdb_cluster.coordinator.tables.chart_sources import unreadable_source
from iotdb_cluster.tables.charts.definition import parse_chart
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import DENIED, NORTH, create_rooms, refusal, values

HOUR = "date_bin(1h, r.time)"
KEYS = "r.site, r.unit"
OWN_UNIT = "ON DATABASE plant WHERE unit = 'acme'"
REVEALS = "computed from other devices"


def query(value: str, joins: str = "", keys: str = KEYS, source: str = "rooms") -> str:
    groups = ", ".join(map(str, range(1, keys.count(",") + 3)))
    return f"SELECT {HOUR} AS time, {keys}, {value} AS v FROM {source} r {joins} GROUP BY {groups}"


def total(*partition: str) -> str:
    return f"sum(max(v)) OVER (PARTITION BY {', '.join((HOUR, *partition))})"


PLAIN, BY_SITE, OF_ALL = query("max(v)"), query(total("r.site")), query(total())
PRICED = "max(v * price)"
TERMS = "ASOF JOIN terms t ON t.site = r.site AND r.time >= t.since"


def create(root: SqlSession, name: str, text: str) -> str:
    """Create or replace a view, fill it, and return the warnings."""
    warnings = root.warnings(f"CREATE OR REPLACE MATERIALIZED VIEW {name} AS {text}")
    root(f"REFRESH MATERIALIZED VIEW {name}")
    return " ".join(warnings)


def create_readers(root: SqlSession, source: str) -> list[str]:
    create(root, "second", query("max(v)", source=source))
    create(root, "third", query("max(v)", source="second"))
    root("CREATE ALERT high ON third WHEN v > 0")
    root("CREATE VIEW saved AS SELECT v FROM second")
    return ["second", "third", "high", "saved"]


def readable(sql: SqlSession, *names: str) -> list[str]:
    """Return those of some tables that a user can list, and check that exactly they can be read."""
    listed = {row[0] for row in sql("SHOW TABLES FROM plant")} | {row[1] for row in sql("SHOW ALERTS")}
    for name in names:
        if name in listed:
            sql(f"TABLE {name}")
        else:
            assert sql.code(f"TABLE {name}") == sql.code(f"DESC {name}") == DENIED, name
    return [name for name in names if name in listed]


def create_terms(root: SqlSession) -> None:
    root("CREATE REFERENCE TABLE terms (since TIME, site TAG, owner STRING, price DOUBLE)")
    root("INSERT INTO terms VALUES (0, 'north', 'buyer', 10), (0, 'south', 'north', 100)")


def undo(root: SqlSession, note: str) -> None:
    root(re.findall(r"UNDO \d+", note)[0])


@pytest.fixture
def root(root: SqlSession) -> SqlSession:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    root(f"GRANT SELECT {OWN_UNIT} TO USER bolt")
    return root


@pytest.mark.parametrize(
    ("text", "of_site", "of_unit"),
    [
        (BY_SITE, [3, 3], None),
        (OF_ALL, None, None),
        (query(total("r.unit", "r.site")), [1, 2], [1, 3]),
        (query(f"{total('r.site')} + {total('r.unit')}"), None, None),
        (query(total("lower(r.site)"), keys="lower(r.site) AS site, r.unit"), None, None),
        (query(total("r.model"), keys=f"{KEYS}, r.model"), None, None),
        (query(PRICED, TERMS), [10, 20], None),
        (query(PRICED, TERMS, keys="t.owner AS site, r.unit"), None, None),
        (query(PRICED, TERMS.replace("r.site", "r.unit")), None, None),
        (query(PRICED, "JOIN rates t ON t.kind = r.site"), None, None),
        (query(PRICED, "JOIN rates t ON true"), None, None),
        (query(PRICED, "JOIN units t ON t.unit = r.unit"), None, [7, 21]),
        (query(PRICED, "JOIN units t ON t.unit <> r.unit"), None, None),
        (query(PRICED, "JOIN units t ON t.unit = r.unit OR t.price > 7"), None, None),
        (query("max(v * t.price * u.price)", f"{TERMS} JOIN units u ON u.unit = r.unit"), None, None),
        (query("max(v * wm2)", f"JOIN sun s ON s.site = r.site AND s.time = {HOUR}"), [5, 10], None),
    ],
)
def test_a_grant_on_the_database_covers_a_view_only_by_private_tags(
    root: SqlSession, acme: SqlSession, bolt: SqlSession, text: str, of_site: list | None, of_unit: list | None
) -> None:
    create_terms(root)
    root("CREATE REFERENCE TABLE rates (kind TAG, price DOUBLE)")
    root("CREATE REFERENCE TABLE units (unit TAG, price DOUBLE)")
    root("CREATE TABLE sun (site TAG, wm2 DOUBLE)")
    root("INSERT INTO units VALUES ('acme', 7), ('bolt', 8)")
    root("INSERT INTO sun VALUES (0, 'north', 5), (0, 'south', 6)")
    create(root, "mixed", text)
    assert [values(sql, "mixed") if readable(sql, "mixed") else None for sql in (acme, bolt)] == [of_site, of_unit]


def test_every_tested_tag_must_be_private(root: SqlSession, bolt: SqlSession) -> None:
    create(root, "peers", BY_SITE)
    root(f"GRANT SELECT {NORTH} AND unit = 'bolt' TO USER bolt")
    root("GRANT SELECT ON ANY WHERE unit = current_user TO ROLE staff")
    assert not readable(bolt, "peers")
    assert "a grant that names it" in refusal(bolt, "TABLE peers")


def test_a_tag_under_the_name_of_another_is_not_private(root: SqlSession, acme: SqlSession) -> None:
    root(f"REVOKE SELECT {NORTH} FROM USER acme")
    create(root, "swapped", query(total("r.unit"), keys="r.unit AS site"))
    create(root, "aliased", query(total("r.site"), keys="r.site AS place, r.unit"))
    root(f"GRANT SELECT {NORTH} TO USER acme")
    root("GRANT SELECT ON DATABASE plant WHERE place = 'north' TO USER acme")
    assert readable(acme, "swapped", "aliased") == ["aliased"]
    assert values(acme, "aliased") == [3, 3]


def test_a_price_from_a_third_database_is_not_covered(root: SqlSession, acme: SqlSession) -> None:
    create_terms(root)
    root("CREATE DATABASE books")
    root("CREATE REFERENCE TABLE books.terms (since TIME, site TAG, price DOUBLE)")
    create(root, "secret", query(PRICED, TERMS.replace("terms", "books.terms")))
    create(root, "books.revenue", query(PRICED, TERMS))
    assert not readable(acme, "secret")
    root("GRANT SELECT ON DATABASE books WHERE site = 'north' TO USER acme")
    assert values(acme, "books.revenue") == [10, 20]
    root("DROP DATABASE books")


def test_views_alerts_previews_and_charts_inherit_the_limit(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    create(root, "peers", BY_SITE)
    names = ["peers", *create_readers(root, "peers"), "joining"]
    joins = f"JOIN peers p ON p.site = r.site AND p.unit = r.unit AND p.time = {HOUR}"
    create(root, "joining", query("max(p.v)", joins))
    assert (readable(acme, *names), readable(bolt, *names)) == (names, [])
    assert values(acme, "third") == values(acme, "saved") == values(acme, "joining") == [3, 3]
    assert acme("SELECT DISTINCT site, worst FROM high") == [("north", 3)]
    preview = "PREVIEW ALERT ON peers WHEN v > 0 SINCE 0"
    assert (len(acme(preview)), bolt.code(preview)) == (2, DENIED)
    for statement in (
        "SHOW DEVICES FROM peers",
        "SHOW CREATE MATERIALIZED VIEW peers",
        "REFRESH MATERIALIZED VIEW third",
    ):
        assert bolt.code(statement) == DENIED
    assert not bolt("SHOW MATERIALIZED VIEWS")
    for name in "peers", "saved":
        chart = parse_chart(f"database=plant&table={name}&field=v")
        hidden = [unreadable_source(trial.nodes[1].context, user, chart) for user in ("acme", "bolt")]
        assert hidden == [None, f"plant.{name}"]


def test_a_new_query_further_down_narrows_all_readers_for_good(
    trial: Trial, root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    create(root, "first", PLAIN)
    names = ["first", *create_readers(root, "first")]
    assert readable(bolt, *names) == names
    assert "no longer covers" in create(root, "first", BY_SITE)
    assert (readable(acme, *names), readable(bolt, *names)) == (names, [])

    # Frozen windows, and those that wait for a refresh, still have the values of neighbors.
    assert not create(root, "first", PLAIN)
    assert not create(root, "second", PLAIN)
    root("CREATE OR REPLACE ALERT high ON rooms WHEN v > 0")
    root(f"DROP MATERIALIZED VIEW {names.pop(0)}")
    trial.restart_all()
    assert (readable(acme, *names), readable(bolt, *names)) == (names, [])


def test_a_view_of_an_earlier_release_is_covered_until_its_source_has_neighbors(
    root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    with patch("iotdb_cluster.coordinator.views.creation.with_copied_tags", lambda derivation, *_: derivation):
        create(root, "first", PLAIN)
        names = create_readers(root, "first")
    assert readable(acme, *names) == readable(bolt, *names) == names
    assert "no longer covers" in create(root, "first", BY_SITE)
    assert readable(acme, *names) == readable(bolt, *names) == []


def test_undo_returns_a_reader_with_the_limit_that_its_source_has_now(
    root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    create(root, "first", PLAIN)
    names = create_readers(root, "first")
    note = root.undo_note("DROP MATERIALIZED VIEW second")
    create(root, "first", BY_SITE)
    assert readable(bolt, "third", "high") == ["third", "high"]  # they cannot follow their source
    undo(root, note)
    assert (readable(acme, *names), readable(bolt, *names)) == (names, [])


def test_undo_sees_that_a_later_grant_reaches_the_rows_of_neighbors(root: SqlSession) -> None:
    create(root, "peers", BY_SITE)
    note = root.undo_note("DELETE FROM rooms WHERE site = 'north' AND unit = 'bolt'")
    root("GRANT SELECT ON peers WHERE unit = 'acme' TO USER bolt")
    assert "REVOKE SELECT ON plant.peers" in refusal(root, re.findall(r"UNDO \d+", note)[0])
    root("REVOKE SELECT ON peers FROM USER bolt")
    root("GRANT SELECT ON peers WHERE site = 'south' TO USER bolt")
    root("GRANT SELECT ON DATABASE plant WHERE unit = 'north' TO USER bolt")
    undo(root, note)


def test_renames_keep_the_limit(root: SqlSession, acme: SqlSession, bolt: SqlSession) -> None:
    create(root, "peers", BY_SITE)
    root("ALTER TABLE rooms RENAME COLUMN site TO place")
    root("ALTER MATERIALIZED VIEW peers RENAME TO renamed")
    create(root, "later", query(total("r.place"), keys="r.place, r.unit"))
    assert values(acme, "renamed") == values(acme, "later") == [3, 3]
    assert not readable(bolt, "renamed", "later")
    root("GRANT SELECT ON shared WHERE unit = 'acme' TO USER bolt")
    assert REVEALS in refusal(root, "ALTER MATERIALIZED VIEW renamed RENAME TO shared")


def test_a_joined_tag_that_took_the_name_of_the_granted_one_does_not_count(root: SqlSession, acme: SqlSession) -> None:
    root("CREATE REFERENCE TABLE rates (site TAG, buyer TAG, price DOUBLE)")
    root("INSERT INTO rates VALUES ('south', 'north', 100)")
    root("ALTER TABLE rates RENAME COLUMN site TO place")
    root("ALTER TABLE rates RENAME COLUMN buyer TO site FORCE")
    create(root, "priced", query(PRICED, "JOIN rates t ON t.site = r.site"))
    create(root, "second", query("max(v)", source="priced"))
    assert not acme("TABLE rates")
    assert not readable(acme, "priced", "second")


def test_a_grant_that_names_a_view_can_test_any_tag_and_warns(root: SqlSession, bolt: SqlSession) -> None:
    create_terms(root)
    revenue = query(PRICED, TERMS, keys="r.site, t.owner")
    assert not create(root, "revenue", revenue)
    create(root, "second", query("max(v)", keys="r.owner", source="revenue"))
    assert not root.warnings("GRANT SELECT ON revenue WHERE site = 'north' TO USER acme")
    assert not create(root, "revenue", revenue)
    assert REVEALS in root.warnings("GRANT SELECT ON second WHERE owner = 'buyer' TO USER bolt")[0]
    assert (values(bolt, "second"), readable(bolt, "revenue")) == ([20], [])
    assert "that names this" in create(root, "revenue", revenue)
    root("GRANT SELECT ON high WHERE owner = 'buyer' TO USER bolt")
    assert "that names this" in root.warnings("CREATE ALERT high ON revenue WHEN v > 0")[0]


def test_revoke_warns_of_a_view_that_still_has_the_revoked_values(root: SqlSession) -> None:
    create(root, "peers", BY_SITE)
    for is_shared in False, True:
        root("GRANT SELECT ON DATABASE plant WHERE unit = 'bolt' TO USER bolt")
        warnings = root.warnings("REVOKE SELECT ON DATABASE plant WHERE unit = 'bolt' FROM USER bolt")
        assert ["plant.peers" in warning for warning in warnings] == [True] * is_shared
        root("GRANT SELECT ON peers WHERE unit = 'acme' TO USER bolt")


def test_a_grant_option_that_does_not_cover_a_view_cannot_name_it(
    root: SqlSession, acme: SqlSession, bolt: SqlSession
) -> None:
    create(root, "peers", BY_SITE)
    root(f"GRANT SELECT {OWN_UNIT} TO USER bolt WITH GRANT OPTION")
    for holder in "USER bolt", "ROLE staff":
        assert "WITH GRANT OPTION" in refusal(bolt, f"GRANT SELECT ON peers WHERE unit = 'acme' TO {holder}")
    root(f"GRANT SELECT {NORTH} TO USER acme WITH GRANT OPTION")
    acme("GRANT SELECT ON peers WHERE site = 'north' AND unit = 'acme' TO USER bolt")
    create(root, "peers", BY_SITE)
    assert values(bolt, "peers") == [3]


@pytest.mark.parametrize("way", ["create", "replace", "further down", "rename", "undo"])
def test_a_grant_that_was_passed_on_in_advance_ends(root: SqlSession, bolt: SqlSession, way: str) -> None:
    create(root, "first", PLAIN)
    if way not in ("create", "rename"):
        create(root, "peers", query("max(v)", source="first"))
    root(f"GRANT SELECT {OWN_UNIT} TO USER bolt WITH GRANT OPTION")
    bolt("GRANT SELECT ON peers WHERE unit = 'acme' TO ROLE staff WITH GRANT OPTION")
    bolt("GRANT SELECT ON peers WHERE unit = 'acme' TO USER bolt")
    note = root.undo_note("DROP MATERIALIZED VIEW peers") if way == "undo" else ""
    create(root, "peers" if way in ("create", "replace") else "first", BY_SITE)
    if way == "rename":
        root("ALTER MATERIALIZED VIEW first RENAME TO peers FORCE")
    elif way == "undo":
        undo(root, note)
    assert not readable(bolt, "peers")
    assert "peers" not in str(root("LIST PRIVILEGES OF USER bolt"))


def test_the_owner_needs_all_devices_of_every_source(root: SqlSession, acme: SqlSession) -> None:
    create_terms(root)
    for grant in "CREATE ON DATABASE plant", "SELECT ON rooms", "SELECT ON mine":
        root(f"GRANT {grant} TO USER acme FORCE")
    definition = f"CREATE MATERIALIZED VIEW mine AS {query('max(CAST(t.owner AS INT32))', TERMS)}"
    assert "concerns all devices" in refusal(acme, definition)
    root("GRANT SELECT ON terms TO USER acme FORCE")
    acme(definition)
    assert re.search("'(buyer|north)'", refusal(acme, "REFRESH MATERIALIZED VIEW mine"))
    assert re.search("'(buyer|north)'", str(acme("SHOW MATERIALIZED VIEWS")))
    root("REVOKE SELECT ON terms FROM USER acme")
    assert not re.search("'(buyer|north)'", str(acme("SHOW MATERIALIZED VIEWS")))
    assert "lacks the SELECT privilege on the table that it joins" in refusal(root, "REFRESH MATERIALIZED VIEW mine")


@pytest.mark.slow
def test_restores_keep_the_limit() -> None:
    def check(trial: Trial) -> None:
        acme, bolt = (SqlSession(trial, user=user) for user in ("acme", "bolt"))
        assert values(acme, "second") == [3, 3]
        assert not readable(bolt, "peers", *names)

    with Trial(1, nodes=1, **SETTINGS) as source:
        root = create_rooms(source)
        for user, scope in ("acme", NORTH), ("bolt", OWN_UNIT):
            root(f"CREATE USER {user} 'secret'")
            root(f"GRANT SELECT {scope} TO USER {user} WITH GRANT OPTION")
        create(root, "peers", BY_SITE)
        names = create_readers(root, "peers")
        run_job(source, "backup")
        files = dict(files_below(source.disk(1), "/backup"))
        root("DROP MATERIALIZED VIEW second")
        SqlSession(source, user="bolt")("GRANT SELECT ON second WHERE unit = 'acme' TO USER bolt")
        run_job(source, "restore", directory="/backup", database="plant", table="second")
        check(source)
    with target_with(files) as target:
        run_job(target, "restore")
        check(target)
