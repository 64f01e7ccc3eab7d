"""The states and times that links and sites show, at the bounds that the manual gives."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from iotdb_cluster.cluster.transport.link_messages import SiteContact, TableVerification
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.link_records import SiteReport
from iotdb_cluster.common.time_ranges import ALL_TIME
from iotdb_cluster.common.time_units import HOUR_MS
from iotdb_cluster.coordinator.links import listings, reports
from iotdb_cluster.links.messages import Append
from iotdb_cluster.meta import commands
from iotdb_cluster.tables import changes
from tests.coordinator.links.memory_link import MemoryLink


@pytest.mark.parametrize(("interval_ms", "tolerated_ms"), [(1_000, 90_000), (60_000, 180_000)])
def test_a_site_has_the_state_of_its_latest_contact(current: MemoryLink, interval_ms: int, tolerated_ms: int) -> None:
    current.center.clock.jump(HOUR_MS)
    for silent_ms, behind_ms, problems, state, errors in [
        (tolerated_ms, tolerated_ms, (), "CURRENT", 0),
        (tolerated_ms + 1, 0, ("a",), "SILENT", 1),
        (0, tolerated_ms + 1, (), "CATCHING_UP", 0),
        (0, 0, ("a", "b"), "FAILING", 2),
        (0, -300_000, (), "CURRENT", 0),
        (0, -300_001, ("a",), "FAILING", 2),
    ]:
        contact_ms = current.center.clock.wall_ms() - silent_ms
        latest = SiteContact("north", contact_ms, SiteReport(interval_ms, contact_ms - behind_ms, problems), 1, 10)
        earlier = [SiteContact("north", time_ms, SiteReport(), 2, 20) for time_ms in (contact_ms - 1, 0, -1)]
        (status,) = reports.site_statuses(current.center, [latest, *earlier])
        until_ms = None if behind_ms < -300_000 else contact_ms - max(0, behind_ms)
        assert status[1:7] == (state, contact_ms, until_ms, interval_ms, 5, 50)
        assert status.error_count == errors
        assert state != "SILENT" or status.problems[0].what.startswith("no contact")


@pytest.mark.parametrize(("told_ms", "is_proven"), [(-1, True), (0, False), (300_000, False), (300_001, True)])
def test_a_report_from_before_a_loss_proves_nothing(current: MemoryLink, told_ms: int, is_proven: bool) -> None:
    now_ms = current.center.clock.wall_ms()
    versions = replace(current.site.versions, told_ms=now_ms + told_ms)
    current.center.apply(commands.RecordTableVersions("north", current.site.connection.token, versions))
    (status,) = reports.site_statuses(current.center, [SiteContact("north", now_ms, SiteReport(1, now_ms), 0, 0)])
    assert status.complete_until_ms == (now_ms if is_proven else None)


def test_a_site_fails_without_its_user_or_database(current: MemoryLink) -> None:
    current.center.state.sites.disown("gateway")
    current.center.apply(commands.ChangeTables.of(changes.DropDatabase("plant")))
    (status,) = reports.site_statuses(current.center, [])
    assert [item.what for item in status.problems] == ["its user was dropped", "its database 'plant' was dropped"]


@pytest.mark.parametrize(
    ("lead_ms", "subtracted_ms", "problems"),
    [
        (4_999, 0, 0),
        (5_000, 5_000, 0),
        (5_001, 10_000, 0),
        (300_000, 300_000, 0),
        (300_001, 305_000, 1),
        (-300_001, 0, 1),
    ],
)
def test_the_edge_reports_by_the_clock_of_the_center(
    link: MemoryLink, lead_ms: int, subtracted_ms: int, problems: int
) -> None:
    link.edge.clock.jump(lead_ms)
    link.start()
    link.flush()
    report = link.sent(Append)[-1].report
    assert (link.show()["complete_until"] - report.complete_until_ms, len(report.problems)) == (subtracted_ms, problems)


def test_a_link_shows_its_record_if_the_leader_does_not_respond(current: MemoryLink) -> None:
    assert 0 <= current.edge.clock.wall_ms() - current.show()["last_contact"] <= current.show()["lag_ms"] < 100
    current.edge.send_to_leader = Mock(side_effect=CallerError(Status.TIME_OUT, "timed out"))
    current.edge.clock.jump(-1_000)
    *status, error = list(current.show().values())[1:14]
    assert status == [None, "CONNECTING", 0, current.record.complete_until_ms, None, None, 0, None, 0, 0, None, None]
    assert error.endswith("does not respond: timed out")


@pytest.mark.parametrize("unit", [1, 1_000])
def test_the_result_of_a_verification_follows_from_its_counts(link: MemoryLink, unit: int) -> None:
    for fields, verdict in [
        ({"error": "stopped", "kept": 1}, "FAILED"),
        ({"surplus": 1, "changing": ((1, 400_000 * unit),)}, "DIFFERENT"),
        ({"repaired": 1, "changing": ((1, 400_000 * unit),)}, "INCOMPLETE"),
        ({"changing": ((1, 300_000 * unit),)}, "EQUAL"),
        ({"changing": ((1, 300_000 * unit + 1),)}, "INCOMPLETE"),
        ({"changing": ((1, 1),), "rows": 0}, "INCOMPLETE"),
    ]:
        table = replace(TableVerification("meters", 1, 0, 0, 0, (), None), **fields)
        result = listings.verification_result([table], "ms" if unit == 1 else "us")
        assert link.simulation.run(result.fetch(1)).columns[1].tolist() == [verdict.encode()]


def test_listings_show_five_ranges_with_exclusive_ends() -> None:
    ranges = (INT64_MIN, 1), (3, 3), (5, 6), (8, 8), (10, INT64_MAX)
    text = "before 2, 3 to 4, 5 to 7, 8 to 9, from 10"
    assert listings.ranges_text(ranges, "ns") == text
    assert listings.ranges_text(ranges + ranges[:2], "ns") == f"{text} and 2 more ranges"
    assert listings.ranges_text(ALL_TIME, "ns") == "all times"
