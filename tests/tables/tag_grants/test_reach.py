"""GRANT, REVOKE, new views and restores are judged by the rows that grants reach; grants have a limited size."""

import random
from itertools import product
from unittest.mock import patch

import pytest

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.blocks import Devices
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.coordinator.tables.inherited_tags import tags_of_view
from iotdb_cluster.meta import MetaState, portable
from iotdb_cluster.tables.granted_devices import GrantedDevices
from iotdb_cluster.tables.layout import device_of_tags
from tests.support.simulated_backups import SETTINGS, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession
from tests.tables.tag_grants.rooms import DENIED, NORTH, create_rooms, refusal, values
from tests.tables.tag_grants.test_statements import SWAP

REVOKE = f"REVOKE SELECT {NORTH} FROM USER acme"


def create_hourly(root: SqlSession, name: str, *tags: str) -> None:
    keys = ", ".join(map(str, range(1, len(tags) + 2)))
    query = f"SELECT date_bin(1h, time) AS time, {', '.join(tags)}, max(v) AS v FROM plant.rooms GROUP BY {keys}"
    root(f"CREATE MATERIALIZED VIEW {name} AS {query}")
    root(f"REFRESH MATERIALIZED VIEW {name}")


def test_views_in_other_databases_lift_no_limit_without_force(root: SqlSession, acme: SqlSession) -> None:
    root("CREATE DATABASE reports")
    root("CREATE VIEW saved AS SELECT * FROM rooms")
    root("CREATE VIEW reports.nested AS SELECT * FROM plant.saved")
    create_hourly(root, "reports.hourly", "site", "unit")
    root(f"GRANT SELECT {NORTH} TO USER acme")
    for statement in ("TABLE reports.nested", "TABLE reports.hourly", "DROP TABLE rooms", "FLUSH", "DELETE FROM rooms"):
        assert "add privilege" not in refusal(acme, statement)
    for scope in ("reports.nested", "reports.hourly", "DATABASE reports"):
        root("REVOKE SELECT ON DATABASE reports FROM USER acme")
        assert "on all devices of reports." in refusal(root, f"GRANT SELECT ON {scope} TO USER acme")
        assert acme.code("TABLE reports.hourly") == acme.code("TABLE reports.nested") == DENIED
        root(f"GRANT SELECT ON {scope} TO USER acme FORCE")
    for source in ("rooms", "saved"):
        assert "all of it through" in refusal(root, f"CREATE VIEW reports.later AS SELECT * FROM plant.{source}")
    with pytest.raises(CallerError, match="all of it through"):
        create_hourly(root, "reports.later", "site")
    assert "all of it through" in refusal(root, "CREATE ALERT reports.later ON plant.rooms WHEN v > 1")
    assert "later" not in str(root("SHOW TABLES FROM reports"))
    root("CREATE OR REPLACE VIEW reports.nested AS SELECT * FROM plant.saved WHERE v > 0")  # shared on purpose
    assert not root.warnings("CREATE VIEW reports.unrelated AS SELECT 1 AS v")

    root("REVOKE SELECT ON DATABASE reports FROM USER acme")
    assert not root.warnings("GRANT SELECT ON DATABASE reports WHERE site = 'north' TO USER acme")
    assert values(acme, "reports.nested") == values(acme, "reports.hourly") == [1, 2]
    assert "through a grant on reports.*" in root.warnings(REVOKE)[0]
    root("DROP DATABASE reports")


def test_revoke_warns_exactly_if_revoked_rows_remain(root: SqlSession, acme: SqlSession) -> None:
    scopes = "ANY", "DATABASE plant", "rooms"
    conditions = "", "WHERE site = 'north'", "WHERE site = 'south'", "WHERE unit = current_user"
    for kept in product(scopes, conditions):
        root(f"GRANT SELECT {NORTH} TO USER acme")
        root(f"GRANT SELECT ON {' '.join(kept)} TO ROLE staff FORCE")
        assert bool(root.warnings(REVOKE)) == bool({1, 2} & set(values(acme))), kept
        root("REVOKE ALL ON ANY FROM ROLE staff")
    root("GRANT SELECT ON rooms TO ROLE staff")
    assert "all devices of plant.rooms" in root.warnings("REVOKE SELECT ON ANY FROM USER acme")[0]
    root(f"GRANT SELECT {NORTH} TO USER acme FORCE")
    assert "acme still has SELECT" in root.warnings("REVOKE ROLE staff FROM acme")[0]
    assert "acme would have SELECT on all devices" in refusal(root, "GRANT ROLE staff TO acme")
    assert values(acme) == [1, 2]
    root("GRANT ROLE staff TO acme FORCE")


def test_grants_that_lift_no_limit_need_no_force(root: SqlSession, acme: SqlSession) -> None:
    root("CREATE TABLE force (force DOUBLE)")
    root("CREATE DATABASE own")
    for grant in f"SELECT {NORTH}", "SELECT ON force", "INSERT ON rooms", "SELECT, CREATE ON DATABASE own":
        assert not root.warnings(f"GRANT {grant} TO USER acme")
    acme("CREATE VIEW own.mine AS SELECT * FROM plant.rooms")
    assert values(acme, "own.mine") == [1, 2]
    root("DROP DATABASE own")


def test_revoke_finds_a_grant_with_the_old_name_of_a_tag(root: SqlSession) -> None:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    root(SWAP[0])
    for scope, place in ("rooms", "north"), ("DATABASE plant", "north"), ("rooms", "south"):
        root(f"GRANT SELECT ON {scope} WHERE place = '{place}' TO USER acme")
        warning = "".join(root.warnings(f"REVOKE SELECT ON {scope} WHERE place = '{place}' FROM USER acme"))
        assert ("through a grant on plant.*" in warning) == (place == "north")


@pytest.mark.parametrize(
    "statement",
    [
        f"REVOKE SELECT {NORTH} FROM ROLE sellers",
        "REVOKE GRANT OPTION FOR ALL ON ANY FROM ROLE sellers",
        "REVOKE ROLE sellers FROM seller",
        "DROP ROLE sellers",
        "DROP USER seller",
    ],
)
def test_grants_that_were_passed_on_are_listed_and_revoked(trial: Trial, root: SqlSession, statement: str) -> None:
    root("CREATE ROLE sellers")
    root("CREATE USERS seller WITH ROLE sellers")
    root(f"GRANT SELECT {NORTH} TO ROLE sellers WITH GRANT OPTION")
    root("GRANT SELECT ON rooms WHERE site = 'south' TO USER acme")
    SqlSession(trial, user="seller")("GRANT SELECT ON rooms WHERE site = 'north' AND unit = 'a' TO USER bolt")
    listed = "exist: SELECT ON plant.rooms WHERE site = 'north' AND unit = 'a' from seller to user bolt. End"
    with pytest.raises(CallerError, match=listed):
        root(statement)
    root(f"{statement} CASCADE")
    for drop in sorted({"DROP ROLE sellers", "DROP USER seller"} - {statement}):
        root(drop)
    assert [len(root(f"LIST PRIVILEGES OF USER {user}")) for user in ("acme", "bolt")] == [1, 0]


def test_a_grant_by_the_old_name_of_a_tag_warns(root: SqlSession, acme: SqlSession) -> None:
    create_hourly(root, "hourly", "site")
    root(SWAP[0])
    assert "whose tag site was renamed" in root.warnings(f"GRANT SELECT {NORTH} TO USER acme")[0]
    assert acme.code("TABLE rooms") == DENIED


def test_a_view_is_not_matched_with_grants_by_outdated_names(trial: Trial, root: SqlSession) -> None:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    source = trial.state().tables.get("plant", "rooms")
    root(SWAP[0])
    with pytest.raises(CallerError, match="renamed during the statement: try again"):
        trial.run(tags_of_view(trial.state(), ObjectName("plant", "hourly"), source, {"site": "site"}))


def test_a_new_materialized_view_inherits_renamed_tags(root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    with pytest.raises(CallerError, match="may be another tag"):
        create_hourly(root, "aliased", "unit AS site")
    assert "aliased" not in str(root("SHOW TABLES"))
    root(SWAP[0])
    assert "stands for 'place'" in refusal(root, SWAP[1].removesuffix(" FORCE"))
    root(SWAP[1])
    create_hourly(root, "hourly", "place", "site")
    create_hourly(root, "by_unit", "site")
    assert (values(acme, "hourly"), acme.code("TABLE by_unit")) == ([1, 2], DENIED)


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("scope", ["DATABASE plant", "ANY"])
def test_a_grant_by_a_name_that_a_view_has_kept_for_another_tag_is_refused(
    root: SqlSession, acme: SqlSession, scope: str, is_stopped: bool
) -> None:
    grant = f"GRANT SELECT ON {scope} WHERE site = 'north' TO USER acme"
    create_hourly(root, "hourly", "site", "unit")
    for statement in *SWAP, *["ALTER TABLE rooms DROP COLUMN v"] * is_stopped:
        root(statement)
    assert "'site' is another tag in the materialized view 'plant.hourly'" in refusal(root, grant)
    assert acme.code("TABLE hourly") == DENIED
    if is_stopped:
        root(f"UNDO {root('SHOW UNDO')[-1][0]}")
    for statement in SWAP:
        root(statement.replace("TABLE rooms", "MATERIALIZED VIEW hourly"))
    root(grant)
    assert values(acme, "hourly") == values(acme, "rooms") != []


@pytest.mark.parametrize("tag", ["site", "lower(site) AS site"])
def test_a_grant_is_checked_against_all_tables_below_a_view(root: SqlSession, tag: str) -> None:
    create_hourly(root, "hourly", tag)
    root("CREATE DATABASE reports")
    query = "SELECT date_bin(1d, time) AS time, site, max(v) AS v FROM plant.hourly GROUP BY 1, 2"
    root(f"CREATE MATERIALIZED VIEW reports.daily AS {query}")
    grant = "GRANT SELECT ON DATABASE reports WHERE site = '{}' TO USER acme"
    root(grant.format("east"))
    for statement in SWAP:
        root(statement)
    assert "another tag in the materialized view 'reports.daily'" in refusal(root, grant.format("north"))
    root("DROP DATABASE reports")


def test_a_grant_by_the_alias_of_another_tag_must_name_the_view_or_be_forced(
    root: SqlSession, acme: SqlSession
) -> None:
    create_hourly(root, "aliased", "unit AS site")
    assert "'site' is another tag" in refusal(root, f"GRANT SELECT {NORTH} TO USER acme")
    root("GRANT SELECT ON aliased WHERE site = 'north' TO USER acme")
    root(f"GRANT SELECT {NORTH} TO USER acme FORCE")
    assert values(acme, "rooms") == [1, 2]


def test_a_grant_by_a_name_that_an_alert_has_kept_for_another_tag_is_refused(root: SqlSession) -> None:
    root("CREATE ALERT warm ON rooms WHEN v > 0")
    for statement in SWAP:
        root(statement)
    assert "ALTER ALERT ... RENAME COLUMN" in refusal(root, f"GRANT SELECT {NORTH} TO USER acme")
    for statement in SWAP:
        root(statement.replace("TABLE rooms", "ALERT warm"))
    root(f"GRANT SELECT {NORTH} TO USER acme")


def test_a_replacement_after_a_rename_is_told_the_name_of_the_views_tag(root: SqlSession, acme: SqlSession) -> None:
    root(f"GRANT SELECT {NORTH} TO USER acme")
    create_hourly(root, "hourly", "site")
    root(SWAP[0])
    query = "SELECT date_bin(1h, time) AS time, {}, min(v) AS v FROM rooms GROUP BY 1, 2"
    replacement = f"CREATE OR REPLACE MATERIALIZED VIEW hourly AS {query}"
    assert "select place AS site" in refusal(root, replacement.format("place"))
    root(replacement.format("place AS site"))
    assert values(acme, "hourly") == [1]


def test_a_joined_view_can_be_defined_again_after_a_tag_was_renamed(root: SqlSession, acme: SqlSession) -> None:
    query = (
        "SELECT date_bin(1h, time) AS time, r.{}, max(v * factor) AS v FROM rooms r JOIN units u ON r.unit = u.unit "
        "GROUP BY 1, 2"
    )
    root(f"GRANT SELECT {NORTH} TO USER acme")
    root("CREATE REFERENCE TABLE units (unit TAG, factor DOUBLE)")
    root(f"CREATE MATERIALIZED VIEW scaled AS {query.format('site')}")
    root(SWAP[0])
    root(f"CREATE MATERIALIZED VIEW IF NOT EXISTS scaled AS {query.format('place')}")
    root(f"CREATE OR REPLACE MATERIALIZED VIEW scaled AS {query.format('place AS site')}")
    assert acme.code("TABLE scaled") == DENIED


@pytest.mark.slow
def test_restores_reveal_no_other_rows() -> None:
    with Trial(1, nodes=1, **SETTINGS) as source:
        root = create_rooms(source)
        accounts = "CREATE ROLE staff", "CREATE USERS acme WITH ROLE staff"
        for statement in (*accounts, f"GRANT SELECT {NORTH} TO USER acme", *SWAP):
            root(statement)
        run_job(source, "backup")
        files = dict(files_below(source.disk(1), "/backup"))
        expected = source.state().export()
        root("DROP TABLE rooms")
        run_job(source, "restore", directory="/backup", database="plant", table="rooms")
        source.restart_all()
        assert values(SqlSession(source, user="acme")) == [1, 2]
    with target_with(files) as target:
        surplus = "GRANT SELECT ON ANY TO USER acme", "GRANT SELECT ON ANY WHERE place = 'south' TO ROLE staff FORCE"
        for statement in (*accounts, *surplus):
            SqlSession(target)(statement)
        assert "privileges of role staff" in portable.differences(expected, target.state().export())
        run_job(target, "restore")
        assert values(SqlSession(target, user="acme")) == [1, 2]


def test_grants_are_limited_in_bytes_and_larger_ones_load(trial: Trial, root: SqlSession, acme: SqlSession) -> None:
    def grant(letter: str, holder: str) -> str:
        return f"GRANT SELECT {NORTH} AND unit = '{letter * 1_000}' TO {holder}"

    root(f"GRANT SELECT {NORTH} TO USER acme WITH GRANT OPTION")
    root("GRANT INSERT ON ANY TO USER acme WITH GRANT OPTION")
    SqlSession(trial, tables=False)("GRANT READ_DATA ON root.a.** TO USER acme WITH GRANT OPTION")
    for letter in "abc":
        acme(grant(letter, "USER bolt"))
    with patch.multiple("iotdb_cluster.auth.grant_sizes", HOLDER_BYTES_MAX=2_000, TOTAL_BYTES_MAX=8_000):
        assert "grants of bolt may take" in refusal(acme, grant("d", "USER bolt"))
        assert "grants of bolt may take" in refusal(acme, "GRANT INSERT ON doors TO USER bolt")
        in_tree = SqlSession(trial, user="acme", tables=False)
        assert "grants of bolt may take" in refusal(in_tree, f"GRANT READ_DATA ON root.a.{'x' * 2_000} TO USER bolt")
        assert "grants of all accounts" in refusal(acme, grant("d", "ROLE staff"))
        root(grant("d", "ROLE staff"))
        assert MetaState.load(trial.state().dump()).auth.dump() == trial.state().auth.dump()
        acme(f"REVOKE SELECT {NORTH} FROM USER bolt")
        acme(grant("d", "USER bolt"))


def test_rows_outside_agrees_with_testing_each_grant() -> None:
    draw = random.Random(1)
    rows = list(product(["a", "b.c", "n", None], repeat=3))
    devices = Devices([device_of_tags("root.t", [tag and tag.encode() for tag in row]) for row in rows])
    for count in range(70):
        grants = [
            {tag: frozenset(draw.sample(["a", "b.c", "n", *"vwxyz"], 2)) for tag in draw.sample(range(3), size)}
            for size in draw.choices((1, 2, 3), k=count)
        ]
        granted = GrantedDevices(frozenset(frozenset(grant.items()) for grant in grants))
        expected = [not any(all(row[tag] in grant[tag] for tag in grant) for grant in grants) for row in rows]
        assert granted.rows_outside(devices, len(rows)).tolist() == expected
