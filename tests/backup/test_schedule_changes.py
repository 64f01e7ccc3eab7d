"""Changes to the backup schedule, and the places to which no backup may be written."""

from __future__ import annotations

from typing import Any

import pytest

from iotdb_cluster.common.retention import Retention
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from tests.backup.scenario import REPOSITORY
from tests.backup.test_schedule import Site
from tests.support.simulated_backups import files_below, run_job


def change(site: Site, node: int = 1, **options: Any) -> str:
    return site.send_command(node, "set-schedule", **options).get("error", "")


def test_omitted_options_keep_their_values() -> None:
    with Site() as site:
        for options in ({"interval_ms": HOUR_MS}, {"repository": REPOSITORY}):
            assert "give both --repository and --every" in change(site, **options)
        expected = {"repository": REPOSITORY, "interval_ms": 6 * HOUR_MS, "keep_within_ms": 30 * DAY_MS}
        expected |= {"keep_weekly": 9}
        assert not change(site, **expected)
        for options in (
            {"interval_ms": HOUR_MS},
            {"repository": REPOSITORY, "interval_ms": 2 * HOUR_MS},
            {"keep_yearly": 3},
            {"repository": "/other"},
            {"keep_weekly": 2, "confirmed": True},
        ):
            assert not change(site, **options)
            expected |= options
            rules = Retention(**{name: value for name, value in expected.items() if name.startswith("keep")})
            schedule = site.schedule
            assert (schedule.repository, schedule.interval_ms) == (expected["repository"], expected["interval_ms"])
            assert schedule.retention == rules
        assert site.next_snapshot()

        assert not change(site, dropped_rules=["keep_weekly"], keep_within_ms=0, confirmed=True)
        assert "at least one --keep" in change(site, dropped_rules=["keep_yearly"], confirmed=True)
        assert "is not a rule" in change(site, dropped_rules=["count"])
        assert site.schedule.retention == Retention(keep_yearly=3)


@pytest.mark.parametrize("location", [{}, {"repository": REPOSITORY}])
def test_a_shorter_retention_lists_what_it_would_remove_and_waits_for_a_confirmation(location: dict[str, str]) -> None:
    with Site() as site:
        taken = [site.job("backup")["snapshot"] for _ in range(3)]
        assert f"remove 1 of 3 snapshots: {taken[0]}." in site.set_schedule(keep_last=3)["error"]
        assert site.state().backup_schedule is None
        site.set_schedule(keep_last=9)
        taken.append(site.next_snapshot())

        schedule = site.schedule
        assert "removes no snapshot yet" in change(site, keep_last=8, **location)
        error = change(site, keep_last=2, interval_ms=DAY_MS, **location)
        assert f"remove 3 of 4 snapshots: {', '.join(taken[:3])}. The schedule is unchanged" in error
        site.simulation.run_until(5_000)
        assert (site.schedule, site.snapshots()) == (schedule, taken)
        assert not change(site, keep_last=2, confirmed=True, **location)
        assert [taken[3], site.next_snapshot()] == site.snapshots()


def test_a_node_without_the_repository_can_change_the_schedule() -> None:
    with Site(2) as site:
        site.set_schedule(2, keep_last=5)
        site.next_snapshot()
        assert "only node 2 may list its effect" in change(site, 1, keep_last=4)
        assert not change(site, 1, interval_ms=DAY_MS)
        site.next_snapshot()
        assert (site.schedule.node, site.disk(1).exists(REPOSITORY)) == (2, False)


def test_no_backup_is_written_into_the_data_directory_of_any_node_but_an_existing_one_can_be_read() -> None:
    with Site() as site:
        settings = site.nodes[1].settings
        others = ("/disk/incarnation", "/log/identity", "/log/end", "/local/cluster.json", "/local/node1/node.pid")
        site.put_files(dict.fromkeys(others, b""))
        own = settings.directory, settings.wal_path, settings.system_path, settings.data_paths[0]
        for directory in (*own, "/disk", "/log", "/local", "/elsewhere/../local"):
            location = f"{directory}/a/b"
            for error in (
                run_job(site, "backup", repository=location)["failure"],
                run_job(site, "backup", directory=location)["failure"],
                site.set_schedule(repository=location)["error"],
            ):
                assert "is inside the data directory" in error, location
            assert not site.disk(1).exists(f"{directory}/a")
        assert not run_job(site, "backup", repository=f"{settings.directory}-backups")["failure"]

        site.write([0])
        site.set_schedule()
        site.next_snapshot()
        site.put_files({f"{REPOSITORY}/incarnation": b""})
        files = dict(files_below(site.disk(1), REPOSITORY))
        change(site, interval_ms=DAY_MS)
        assert "is inside the data directory" in site.next_run().error
        assert (site.restored_rows(), dict(files_below(site.disk(1), REPOSITORY))) == (site.model, files)
