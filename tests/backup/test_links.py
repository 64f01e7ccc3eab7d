"""Backups of links and sites: they have no passwords, and what they restore cannot harm the other end."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress

import pytest
import zstandard

from iotdb_cluster.meta import commands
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
