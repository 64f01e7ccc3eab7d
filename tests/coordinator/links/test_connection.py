"""How an edge reacts to a cut line, to responses that make no sense, and to limits on its requests."""

import random

import pytest
from msgspec.structs import replace

from iotdb_cluster.common.link_records import Connection
from iotdb_cluster.coordinator.links import (
    backlog,
    bundles,
    new_rows,
)
from iotdb_cluster.links import messages
from iotdb_cluster.links.messages import Append, Bundle, Compare, Declare, Hello, Reason, Refusal
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.channels import ChannelError, RequestTooLarge
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.errors import semantic_error
from tests.coordinator.links.memory_link import MemoryLink

CUT = ChannelError("cut")


@pytest.mark.parametrize(
    ("kind", "outcome", "state", "error"),
    [
        (Hello, lambda welcome: replace(welcome, connection=Connection(1, "x")), "FAILING", "another connection"),
        (Hello, lambda welcome: replace(welcome, version=1), "FAILING", "upgrade it"),
        (Hello, lambda welcome: replace(welcome, version=3), "FAILING", "not offered"),
        (Hello, Refusal(Reason.INCOMPATIBLE, "why"), "FAILING", "why"),
        (Hello, Refusal(Reason.TABLE, "why"), "CONNECTING", "why"),
        (Hello, Refusal(Reason.UNKNOWN_EDGE, "why"), "PAUSED", "RESUME"),
        (Hello, b"<html>", "CONNECTING", "check the link's URL"),
        (Hello, semantic_error("why"), "CONNECTING", "why"),
        (Declare, ChannelError("why", is_lasting=True), "FAILING", "why"),
        (Declare, Refusal(Reason.UNKNOWN_EDGE, "why"), "CONNECTING", "why"),
        (Declare, Refusal(Reason.BUSY, "why"), "CONNECTING", "why"),
        (Declare, messages.Oversized(messages.Extent(2, 2, 2, 0, 1, 1)), "CONNECTING", "Declare with Oversized"),
        (Declare, messages.Declarations(()), "FAILING", "other declarations"),
        (Declare, messages.Declarations((messages.Declared((), "v", 0, None, 0),) * 2), "FAILING", "other columns"),
        (Bundle, messages.Bundled(()), "FAILING", "other requests"),
        (Bundle, messages.Bundled((messages.Checksums(None),) * 3), "FAILING", "other requests"),
        (Bundle, messages.Bundled((messages.Checksums(b"x"),)), "FAILING", "other cells"),
    ],
)
def test_a_bad_response_is_shown_and_loses_nothing(
    link: MemoryLink, kind: type, outcome: object, state: str, error: str
) -> None:
    link.create("pumps")
    link.insert([1])
    link.insert([1], name="pumps")
    link.respond_to(kind, outcome)
    link.start()
    link.wait(0.1)
    assert link.show()["state"] == state
    assert error in link.show()["error"]
    link.edge.apply(commands.PauseLink("center", None))
    link.restart_sender() if state == "PAUSED" else link.wait(1)
    link.assert_equal()
    assert link.simulation.now_ms < 3_000


@pytest.mark.parametrize("is_lasting", [False, True])
def test_attempts_to_connect_slow_down_and_fail_statements(link: MemoryLink, is_lasting: bool) -> None:
    link.start()
    for _ in range(2):  # progress restarts the count
        link.intercept = lambda _: ChannelError("cut", is_lasting=is_lasting)
        assert link.flush().error == "cut"
        assert len(link.exchanges) == (1 if is_lasting else 3)
        link.wait(130)
        assert set(link.pauses_s(object)[-2:]) <= ({60} if is_lasting else {2, 3})
        link.intercept = lambda _: None
        link.assert_equal()


def test_a_request_is_repeated_eight_times_before_the_sender_starts_again(current: MemoryLink) -> None:
    for cuts in (8, 9):
        current.insert([cuts], b"2")
        current.respond_to(Append, *[CUT] * cuts)
        current.wait(30)
        assert bool(current.sent(Declare)) == bool(current.sent(Compare)) == (cuts == 9)
        current.assert_equal()


@pytest.mark.parametrize("change", [{}, {"precision": "us"}])
def test_work_continues_only_on_an_equal_connection(current: MemoryLink, change: dict) -> None:
    current.respond_to(object, CUT, lambda welcome: replace(welcome, **change))
    current.flush()
    assert len(current.sent(Hello)) == 1 + len(change)


@pytest.mark.parametrize(
    ("kind", "position", "may_write"), [(Append, 0, False), (Append, 1, True), (Bundle, 0, False), (Bundle, 1, True)]
)
def test_only_a_lost_write_makes_the_link_wait_for_the_center(
    current: MemoryLink, kind: type, position: int, may_write: bool
) -> None:
    current.create("pumps")
    current.assert_equal()
    current.center.registered = [1, 2]  # the second node is silent
    for name in ("meters", "pumps"):
        current.insert([1], b"2", name=name)
    if kind is Bundle:
        current.lose_buffer()
    current.respond_to(kind, *[None] * position, CUT)
    current.assert_equal()
    assert current.simulation.now_ms // 1_000 == (10 if may_write else 0)


@pytest.mark.parametrize("change", ["pause", "drop", "leader", "connection", "table"])
def test_rows_are_not_sent_after_a_change_during_their_read(current: MemoryLink, change: str) -> None:
    link_id = current.record.id
    unapplied = {
        "pause": [commands.PauseLink("center", "paused")],
        "drop": [commands.DropLink("center", False)],
        "leader": [],
        "connection": [commands.OfferConnection(link_id, "x"), commands.ConfirmConnection(link_id, Connection(2, "x"))],
        "table": [commands.ChangeTables.of(changes.DropTable("plant", table="meters"))],
    }

    def change_unnoticed(_: str) -> None:
        current.edge.unapplied = unapplied.pop(change)
        current.edge.leads = change != "leader"

    current.edge.store.on_read = change_unnoticed
    current.insert([30])
    current.lose_buffer()
    current.wait(10.05)
    assert change not in unapplied
    assert current.sent(Compare) == []


@pytest.mark.parametrize(("kind", "field"), [(Declare, "tables"), (Append, "batches"), (Bundle, "requests")])
@pytest.mark.parametrize("obstacle", ["limit", "proxy"])
def test_tables_share_requests_as_far_as_possible(
    link: MemoryLink, kind: type, field: str, obstacle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = "meters", "n", "o", "p"
    for name in names[1:]:
        link.create(name)
    if obstacle == "proxy":
        link.intercept = lambda request: RequestTooLarge("413") if len(getattr(request, field, ())) > 2 else None
    else:
        monkeypatch.setattr(backlog, "DECLARATIONS_MAX", 2)
        monkeypatch.setattr(new_rows, "BATCHES_MAX", 2)
        monkeypatch.setattr(bundles, "BUNDLED_REQUESTS_MAX", 2)
    link.start()
    for time in range(2):
        for name in names[2 * time :]:
            link.insert([time], name=name)
        link.flush()
    answered = [item.request for item in link.exchanges if item.response and isinstance(item.request, kind)]
    assert {len(getattr(request, field)) for request in answered} - {0} == {2}
    assert len(link.sent(Hello)) == 1
    link.assert_equal()


@pytest.mark.parametrize("error", [CUT, RequestTooLarge("413", is_lasting=True)])
@pytest.mark.parametrize("is_buffered", [False, True])
def test_requests_shrink_without_a_new_sender(current: MemoryLink, error: Exception, is_buffered: bool) -> None:
    rng = random.Random(1)
    current.create("pumps")
    current.assert_equal()
    current.intercept = lambda request: error if len(messages.encode(request)) > 1_500 else None
    for time in range(12):
        current.insert([2 * time], rng.randbytes(900).hex().encode(), "ab"[time % 2], "meters" if time % 3 else "pumps")
    if not is_buffered:
        current.lose_buffer()
    current.wait(25)
    assert not current.differences() | current.differences("pumps")
    assert current.sent(Declare) == []


def test_the_rate_limit_includes_the_overhead_of_requests(link: MemoryLink) -> None:
    link.insert(range(5))
    link.start(max_rate=1_000)
    link.flush()
    *earlier, last = link.exchanges
    assert last.sent_ms == pytest.approx(sum(item.size + 600 for item in earlier), abs=20)
    assert link.jobs.statuses()[0].sent_bytes == sum(item.size for item in link.exchanges)
