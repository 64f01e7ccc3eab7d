"""Backups of links and sites: they have no passwords, and what they restore cannot harm the other end."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pytest
import zstandard

from iotdb_cluster.meta import commands
from tests.simulator.file_loss import DiskImage, put_back
from tests.simulator.nodes import send_nodetool_command
from tests.support.link_ends import BACKUP
from tests.support.linked_clusters import LinkedClusters, ScriptedCluster
from tests.support.simulated_backups import SETTINGS, Files, files_below, run_job, target_with
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

SECRET = "tr0ub4dor"
LAYOUTS = {"directory": "/backup", "repository": "/repository"}
CREATE_SITE = "CREATE SITE north USER north_gw INTO DATABASE fleet"


@pytest.fixture(scope="module")
def source() -> Iterator[Trial]:
    """A cluster with two links and a site, and a backup in each layout."""
    with Trial(1, nodes=1, **SETTINGS) as trial:
        sql = SqlSession(trial)
        login = f"USER gw PASSWORD '{SECRET}'"
        for text in (
            "CREATE DATABASE plant",
            "CREATE TABLE pumps (pump TAG, flow DOUBLE)",
            f"CREATE LINK a FOR DATABASE plant TO 'https://a' {login} WITH (proxy='http://gw:{SECRET}@proxy')",
            f"CREATE LINK b FOR TABLE pumps TO 'https://b' {login}",
            "CREATE USER north_gw 'gateway12'",
            CREATE_SITE,
            "CREATE TABLE fleet.pumps (site TAG, flow DOUBLE)",
            "INSERT INTO fleet.pumps VALUES (1, 'north', 2.5)",
        ):
            sql(text)
        trial.decide(commands.AcceptConnection("north", "edge", None, "a"))
        trial.decide(commands.RecordSiteSource("north", "a", "pumps", "origin", True, 77))
        for layout, path in LAYOUTS.items():
            assert not run_job(trial, "backup", **{layout: path})["failure"]
        yield trial


def contents(files: Files) -> Iterator[bytes]:
    for data in files.values():
        yield data
        with suppress(zstandard.ZstdError):
            yield zstandard.decompress(data)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_restored_links_are_paused_and_restored_sites_compare_everything(source: Trial, layout: str) -> None:
    files = dict(files_below(source.disk(1), LAYOUTS[layout]))
    assert any(b"https://a" in data for data in contents(files))
    assert not any(SECRET.encode() in data for data in contents(files))
    assert source.state().links.named("a").password == SECRET
    with target_with(files) as target:
        sql = SqlSession(target)
        sql("CREATE USER north_gw 'gateway12'")
        sql(CREATE_SITE)
        assert "drop them first" in run_job(target, "restore", **{layout: LAYOUTS[layout]})["failure"]
        sql("DROP SITE north")
        job = run_job(target, "restore", **{layout: LAYOUTS[layout]})
        assert (job["failure"], job["result"]["equal"]) == ("", True)
        links = target.state().links.all()
        assert [(link.password, link.identity, link.accepted) for link in links] == [(None, "", None)] * 2
        assert len({0, *(link.id for link in links)}) == 3
        assert [row[:3] for row in sql("SHOW LINKS")] == [("a", "pumps", "PAUSED"), ("b", "pumps", "PAUSED")]
        assert "run ALTER LINK b PASSWORD '...' and ALTER LINK b RESUME" in links[1].pause
        sql(f"ALTER LINK b PASSWORD '{SECRET}'")
        sql("ALTER LINK b RESUME")
        site = target.state().sites.named("north")
        assert (site.user, site.connection, site.history, site.table("pumps").horizon) == ("north_gw", None, "", 77)


def restore_table(pair: LinkedClusters, cluster: ScriptedCluster, backup: DiskImage, table: str = "meters") -> None:
    """Drop a table, and restore it alone."""
    cluster(f"DROP TABLE IF EXISTS {table}")
    name = cluster.members[0]
    put_back(pair.simulation.nodes[name].disk, backup, BACKUP)
    send = partial(send_nodetool_command, pair.simulation.world("admin"), name)
    job = pair.run(send("restore", directory=BACKUP, database=cluster.database, table=table, ignore_undo=True))
    while not job.get("ended"):
        pair.wait(200)
        job = pair.run(send("job"))
    assert not job["failure"]


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters() as clusters:
        clusters.edge("CREATE TABLE meters (meter TAG, kw DOUBLE)")
        clusters.edge("INSERT INTO meters VALUES (1, 'a', 1), (2, 'a', 2)")
        clusters.link(scope="TABLE meters")
        clusters.flush()
        yield clusters


def test_restoring_a_linked_table_takes_nothing_from_the_center(pair: LinkedClusters) -> None:
    backup = pair.run(pair.edge.back_up())
    pair.edge("INSERT INTO meters VALUES (2, 'a', 20), (3, 'a', 3)")
    pair.flush()
    restore_table(pair, pair.edge, backup)
    pair.edge("INSERT INTO meters VALUES (4, 'a', 4)")
    pair.edge("DELETE FROM meters WHERE time = 1")
    pair.flush()
    assert pair.center("SELECT time, kw FROM meters ORDER BY time") == [(1, 1), (2, 20), (3, 3), (4, 4)]


def test_restored_table_of_a_site_gets_the_rows_that_it_lacks(pair: LinkedClusters) -> None:
    backup = pair.run(pair.center.back_up())
    pair.edge("INSERT INTO meters VALUES (3, 'a', 3)")
    pair.flush()
    pair.edge("ALTER LINK center PAUSE")  # or it would create the table again
    restore_table(pair, pair.center, backup)
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    assert pair.center("SELECT time, kw FROM meters ORDER BY time") == [(1, 1), (2, 2), (3, 3)]


def test_restored_table_of_a_site_gets_the_corrections_since_its_backup(pair: LinkedClusters) -> None:
    backup = pair.run(pair.center.back_up())
    pair.edge("UPDATE meters SET kw = 20 WHERE time = 2")
    pair.flush()
    pair.edge("ALTER LINK center PAUSE")
    restore_table(pair, pair.center, backup)
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    assert pair.center("SELECT time, kw FROM meters ORDER BY time") == [(1, 1), (2, 20)]


def test_a_write_into_a_restored_table_reverts_no_correction_of_its_minute(pair: LinkedClusters) -> None:
    backup = pair.run(pair.edge.back_up())
    pair.edge("UPDATE meters SET kw = 20 WHERE time = 2")
    pair.flush()
    restore_table(pair, pair.edge, backup)
    pair.flush()
    pair.edge("ALTER LINK center PAUSE")
    pair.wait(2_000)
    pair.edge("INSERT INTO meters VALUES (3, 'b', 3), (1, 'a', 10)")
    pair.edge("ALTER LINK center RESUME")
    pair.flush()
    assert pair.center("SELECT time, kw FROM meters ORDER BY time") == [(1, 10), (2, 20), (3, 3)]


# --- renames ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def renamed() -> Iterator[LinkedClusters]:
    """A linked database whose table `meters (meter, power)` is `m (meter, kw)` at the center."""
    with LinkedClusters() as clusters:
        clusters.edge("CREATE TABLE m (meter TAG, kw DOUBLE)")
        clusters.edge("INSERT INTO m VALUES (1, 'a', 1)")
        clusters.link()
        clusters.flush()
        clusters.edge("ALTER TABLE m RENAME TO meters")
        clusters.edge("ALTER TABLE meters RENAME COLUMN kw TO power")
        yield clusters


def center_values(pair: LinkedClusters) -> dict[str, list[tuple[object, ...]]]:
    """Flush the link, and return the fields of all rows at the center, by table."""
    pair.flush()
    tables = [row[0] for row in pair.center("SHOW TABLES")]
    return {name: [row[3:] for row in pair.center(f"SELECT * FROM {name} ORDER BY time")] for name in tables}


def test_restored_table_keeps_its_first_names_and_takes_nothing_from_the_center(pair: LinkedClusters) -> None:
    pair.edge("ALTER TABLE meters RENAME COLUMN kw TO power")
    pair.edge("ALTER TABLE meters RENAME COLUMN meter TO device")
    pair.edge("ALTER TABLE meters RENAME TO loads")
    backup = pair.run(pair.edge.back_up())
    pair.edge("UPDATE loads SET power = 20 WHERE time = 2")
    for time in (3, 4):
        pair.flush()
        restore_table(pair, pair.edge, backup, "loads")
        pair.edge(f"ALTER TABLE loads ADD COLUMN extra{time} DOUBLE")  # both get the same id
        pair.edge(f"INSERT INTO loads VALUES ({time}, 'a', {time}, 7)")
        pair.edge("DELETE FROM loads WHERE time = 1")
    assert center_values(pair) == {"meters": [(1, None, None), (20, None, None), (3, 7, None), (4, None, 7)]}


def test_restored_tables_with_swapped_names_stay_apart(renamed: LinkedClusters) -> None:
    renamed.edge("CREATE TABLE n (meter TAG, kw DOUBLE)")
    renamed.flush()
    renamed.edge("ALTER TABLE n RENAME TO m FORCE")
    renamed.edge("ALTER TABLE meters RENAME TO n FORCE")
    backup = renamed.run(renamed.edge.back_up())
    for time, table in enumerate("mnmn", 2):
        restore_table(renamed, renamed.edge, backup, table)
        renamed.edge(f"INSERT INTO {table} VALUES ({time}, 'a', {time})")
        renamed.flush()
    assert center_values(renamed) == {"m": [(1,), (3,), (5,)], "n": [(2,), (4,)]}


def test_restored_table_does_not_share_its_first_name_with_the_original(renamed: LinkedClusters) -> None:
    backup = renamed.run(renamed.edge.back_up())
    renamed.edge("ALTER TABLE meters RENAME TO original")
    restore_table(renamed, renamed.edge, backup)
    renamed.edge("INSERT INTO original VALUES (2, 'a', 2)")
    renamed.edge("INSERT INTO meters VALUES (3, 'a', 3)")
    assert center_values(renamed) == {"m": [(1,), (2,)], "meters": [(1,), (3,)]}


def test_restored_table_that_displaces_the_original_keeps_its_columns(pair: LinkedClusters) -> None:
    pair.edge("ALTER TABLE meters RENAME COLUMN kw TO power")
    backup = pair.run(pair.edge.back_up())
    pair.edge("ALTER TABLE meters RENAME TO original")
    restore_table(pair, pair.edge, backup)
    pair.edge("INSERT INTO original VALUES (3, 'a', 3)")
    pair.edge("INSERT INTO meters VALUES (4, 'a', 4)")
    assert center_values(pair) == {"meters": [(1,), (2,), (4,)], "original": [(1,), (2,), (3,)]}


def test_restored_table_does_not_return_to_a_name_that_it_has_lost(renamed: LinkedClusters) -> None:
    backup = renamed.run(renamed.edge.back_up())
    renamed.edge("CREATE TABLE m (meter TAG, kw DOUBLE)")
    renamed.flush()
    renamed.edge("DROP TABLE m")
    restore_table(renamed, renamed.edge, backup)
    renamed.edge("INSERT INTO meters VALUES (2, 'a', 2)")
    assert center_values(renamed) == {"m": [(1,)], "meters": [(1,), (2,)]}


def test_newer_link_takes_no_names_from_the_backup(renamed: LinkedClusters) -> None:
    backup = renamed.run(renamed.edge.back_up())
    renamed.edge("DROP LINK center")
    renamed.accept_new_edge()
    renamed.link()
    renamed.flush()
    restore_table(renamed, renamed.edge, backup)
    renamed.edge("INSERT INTO meters VALUES (2, 'a', 2)")
    assert center_values(renamed) == {"m": [(1,)], "meters": [(1,), (2,)]}
