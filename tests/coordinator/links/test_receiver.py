"""What a center refuses, counts and records, and how long it lets earlier writes settle."""

from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.link_records import Site, SiteReport
from iotdb_cluster.common.time_units import DAY_MS, HOUR_MS
from iotdb_cluster.coordinator.links import listings, site_tables
from iotdb_cluster.links import messages
from iotdb_cluster.links.messages import Append, Appended, Bundle, Compare, Declare, Hello, Reason, Refusal
from iotdb_cluster.links.slices import Slice
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.state import MetaState
from iotdb_cluster.runtime.channels import ChannelError
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.errors import semantic_error
from tests.coordinator.links.memory_link import MODEL, MemoryLink

NOT_READY = CallerError(Status.STORAGE_GROUP_NOT_READY, "no leader")


async def response_to(link: MemoryLink, request: messages.Request) -> messages.Response:
    return messages.decode_response(await link.receiver.receive(link.session, messages.encode(request)))


def respond(link: MemoryLink, request: messages.Request) -> messages.Response:
    return link.simulation.run(response_to(link, request))


def next_hello(link: MemoryLink) -> Hello:
    return Hello(2, link.site.identity, link.site.connection, f"after {link.site.connection.number}", "ms")


@pytest.fixture
def append(link: MemoryLink) -> Append:
    """An undelivered request with a row for each of two tables. Its sender has stopped."""
    link.create("pumps")
    link.start()
    link.flush()
    link.insert([1])
    link.insert([1], name="pumps")
    link.intercept = lambda _: ChannelError("cut", is_lasting=True)
    link.wait(1.1)
    return link.sent(Append)[-1]


@pytest.mark.parametrize("cause", ["session", "user", "site"])
def test_only_a_live_session_of_a_site_can_write(link: MemoryLink, append: Append, cause: str) -> None:
    link.session.has_ended = cause == "session"
    link.session.user = "root" if cause == "user" else "gateway"
    link.center.unapplied = [commands.DropSite("north", False)] if cause == "site" else []
    with pytest.raises(CallerError, match="belongs to no site"):
        respond(link, append)
    assert not link.rows(link.center)


def test_a_site_that_a_restore_has_yet_to_install_is_told_to_wait(
    link: MemoryLink, append: Append, monkeypatch: pytest.MonkeyPatch
) -> None:
    link.center.unapplied = [commands.DropSite("north", False)]
    monkeypatch.setattr(MetaState, "restoring", True)
    with pytest.raises(CallerError, match="a restore is incomplete") as refusal:
        respond(link, append)
    assert refusal.value.code is Status.STORAGE_GROUP_NOT_READY


@pytest.mark.parametrize("cause", ["barrier", "read-only", "loss", "token", "write", "replaced meanwhile"])
def test_an_unavailable_center_acknowledges_nothing(link: MemoryLink, append: Append, cause: str) -> None:
    center = link.center
    replacement = commands.AcceptConnection("north", "other", None, "other")
    center.apply(commands.AcceptNewEdge("north"))
    match cause:
        case "barrier":
            center.barrier = Mock(side_effect=NOT_READY)
        case "read-only":
            center.unapplied = [commands.SetSystemMode(True)]
        case "loss":
            center.state.sites.break_histories()
        case "token":
            center.unapplied = [replacement]
        case "write":
            center.store.on_write = Mock(side_effect=NOT_READY)
        case _:
            center.store.on_write = lambda _: center.apply(replacement)
    assert respond(link, append).reason is Reason.UNAVAILABLE
    assert bool(link.rows(center)) == (cause == "replaced meanwhile")


@pytest.mark.parametrize("appended_bytes", [1, site_tables.APPENDED_BYTES])
@pytest.mark.parametrize("cause", ["write", "number", "dropped table", "dropped column"])
def test_a_refused_table_does_not_affect_another(
    link: MemoryLink, append: Append, cause: str, appended_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reject(name: str) -> None:
        if name == "meters":
            raise semantic_error("implausible")

    monkeypatch.setattr(site_tables, "APPENDED_BYTES", appended_bytes)
    meters, pumps = sorted(append.batches, key=lambda batch: batch.table.name)
    if cause == "write":
        link.center.store.on_write = reject
    elif cause == "number":
        meters = replace(meters, table=messages.TableKey("meters", 0))
    else:
        change = (
            changes.DropTable("plant", table="meters")
            if "table" in cause
            else changes.DropColumn("plant", table="meters", column="kw")
        )
        link.center.apply(commands.ChangeTables.of(change))
    link.center.apply(commands.ChangeTables.of(changes.AddColumns("plant", table="pumps", columns=(MODEL,))))
    refusal = Refusal(Reason.TABLE, "implausible") if cause == "write" else Refusal(Reason.UNDECLARED)
    assert respond(link, replace(append, batches=(meters, pumps))) == Appended({"meters": refusal})
    assert (len(link.rows(link.center)), len(link.rows(link.center, "pumps"))) == (0, 1)
    assert link.show(listings.sites_result)["received_rows"] == 1


@pytest.mark.parametrize(
    ("event", "settle_s"),
    [("short write", 0), ("long write", 15), ("failure", 7), ("start", 0), ("restart", 5), ("single restart", 0)],
)
def test_a_new_connection_waits_for_writes_with_unknown_outcomes(
    link: MemoryLink, append: Append, event: str, settle_s: int
) -> None:
    link.center.requests.start += "restart" in event
    link.center.is_single = event == "single restart"
    link.center.store.delay_ms = 4_100 if event == "long write" else 3_900
    link.center.store.on_write = Mock(side_effect=NOT_READY if event == "failure" else None)
    link.simulation.spawn(response_to(link, append))
    link.wait(3)
    assert round(respond(link, next_hello(link)).settle_ms / 1_000) == settle_s
    link.wait(10)
    assert respond(link, next_hello(link)).settle_ms == 0


def test_a_slow_center_does_only_a_part_of_the_work(link: MemoryLink, append: Append) -> None:
    compare = Compare(append.token, append.batches[0].table, Slice(0, 9), messages.Grid(1, 1, 0, 9), bytes(8))
    equal = messages.Checksums(None)
    link.center.store.delay_ms = 1_100
    tasks = [link.simulation.spawn(response_to(link, compare)) for _ in range(3)]
    link.wait(2)
    assert [task.result() for task in tasks] == [equal, equal, Refusal(Reason.BUSY)]
    assert respond(link, Bundle(append.token, (replace(compare, token="ignored"),) * 3)).responses == (equal, equal)
    link.center.store.delay_ms = 5_001
    assert [type(outcome) for outcome in respond(link, link.sent(Declare)[0]).tables] == [messages.Declared, Refusal]


@pytest.mark.parametrize(
    ("lead_ms", "keeps_future", "horizon_ms"),
    [(-HOUR_MS, False, 0), (HOUR_MS, False, HOUR_MS), (2 * DAY_MS, False, DAY_MS), (0, True, 3 * DAY_MS + 1)],
)
def test_a_break_protects_the_past_of_both_clocks(
    link: MemoryLink, append: Append, lead_ms: int, keeps_future: bool, horizon_ms: int
) -> None:
    now_ms = link.center.clock.wall_ms()
    link.center.store.delay_ms = 0
    declaration = replace(link.sent(Declare)[0].tables[0], origin="other", keeps_future=keeps_future)
    link.rows(link.center, declaration.table.name)["a", now_ms + 3 * DAY_MS] = {}
    assert link.show(listings.sites_result)["horizon"] is None
    (declared,) = respond(link, Declare(append.token, (declaration,), now_ms + lead_ms)).tables
    assert declared.horizon == link.show(listings.sites_result)["horizon"] == now_ms + horizon_ms


def test_reports_are_shown_at_once_and_recorded_rarely(link: MemoryLink, append: Append) -> None:
    for step_ms, until_ms, problems, is_recorded in [
        (60_000, 1, (), True),
        (0, 2, (), False),
        (59_999, 3, (), False),
        (1, 4, (), True),
        (4_999, 5, ("a",), False),
        (1, 6, ("a",), True),
        (1, None, ("a",), True),
        (1, None, ("b",), False),
        (-2, 7, ("a",), True),
    ]:
        link.center.clock.jump(step_ms)
        report = SiteReport(1_000, until_ms, problems)
        assert respond(link, Append(append.token, (), report)).now_ms == link.center.clock.wall_ms()
        assert link.receiver.contacts()[0].report == report
        assert (link.site.report == report) == is_recorded
    link.center.clock.jump(1)
    link.center.apply(commands.RecordSiteContact("north", append.token, link.center.clock.wall_ms(), SiteReport()))
    respond(link, Append(append.token, (), None))
    assert link.receiver.contacts()[0].report == SiteReport()  # another node has recorded a later one


def test_a_site_that_is_created_again_counts_from_zero(current: MemoryLink) -> None:
    current.center.apply(commands.DropSite("north", False))
    current.center.apply(commands.CreateSite(Site("north", "gateway", "plant", created_ms=1), False))
    assert current.receiver.contacts() == []
    current.restart_sender()
    current.insert([30])
    current.flush()
    status = current.show(listings.sites_result)
    assert (status["received_rows"], status["received_bytes"]) == (1, sum(item.size for item in current.exchanges[1:]))
