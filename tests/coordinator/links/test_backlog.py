"""Every change stays tracked until the center has it, in random histories and when a table fails."""

import random

import numpy as np
import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.links import (
    comparison,
    listings,
    site_tables,
)
from iotdb_cluster.data.link_tracking import NO_CHANGES, TableChanges
from iotdb_cluster.links import messages
from iotdb_cluster.links.messages import Announce, Append, Appended, Compare, Reason, Refusal, Repair
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.channels import ChannelError
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.errors import semantic_error
from tests.coordinator.links.memory_link import MODEL, MemoryLink
from tests.coordinator.links.memory_nodes import covers

NAMES = "meters", "pumps"
CUT = ChannelError("cut")
NOT_READY = CallerError(Status.STORAGE_GROUP_NOT_READY, "no leader")


def assert_tracked(link: MemoryLink) -> None:
    for name in NAMES:
        key = link.table(name).id
        tracked = link.edge.group.pending.get(key, NO_CHANGES) | link.edge.group.claimed.get(key, NO_CHANGES)
        assert all(covers(tracked.history + tracked.times, time) for _, time in link.differences(name))


def random_fault(rng: random.Random, request: messages.Request) -> object:
    faults = [CUT, lambda _: CUT, Refusal(Reason.UNAVAILABLE, "down")]
    refusal = Refusal(rng.choice([Reason.UNDECLARED, Reason.UNKNOWN_DEVICES, Reason.TABLE]), "refused")
    if isinstance(request, Append):
        faults += 3 * [Appended({batch.table.name: refusal for batch in request.batches})]
    elif isinstance(request, Compare | Repair | Announce):
        faults += 3 * [refusal]
    return rng.choice(faults) if rng.random() < 0.1 else None


@pytest.mark.parametrize(("precision", "seed"), [("ms", 0), ("us", 2), ("us", 0), ("ms", 1)])
def test_a_change_is_at_the_center_or_in_a_tracker(
    link: MemoryLink, precision: str, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(f"2 {precision} {seed}")
    times = [-101, -100, -1, 0, 1, 2, 99, 100, 101, 299, 300, 5_000]  # around the bounds of partitions
    if seed:
        monkeypatch.setattr([comparison, site_tables][seed - 1], "SLICE_BYTES_MAX", 400)
    link.create("pumps", MODEL)
    link.insert(times, meters="abc", name="pumps")
    link.start()
    link.edge.group.on_release = lambda: assert_tracked(link)
    link.round_trip_ms = rng.choice([10, 900])
    for step in range(45):
        link.intercept = lambda request: random_fault(rng, request)
        for action in rng.choices(["insert", "delete", "attribute", "gap", "crash"], [8, 3, 2, 2, 1], k=2):
            if action == "insert":
                link.insert(rng.sample(times, 2), b"%d" % step, rng.choice(["a", "bc"]), rng.choice(NAMES))
            elif action == "delete":
                link.delete(*sorted(rng.choices(times, k=2)), rng.choice(["", "a", "b"]), rng.choice(NAMES))
            elif action == "attribute":
                link.set_model("pumps", rng.choice("abc"), rng.choice([None, b"%d" % step]))
            else:
                (link.lose_buffer if action == "gap" else link.restart_sender)()
        link.wait(rng.choice([0.01, 1, 4]))
        if step % 15 == 14:
            link.insert([7], meters="abc", name="pumps")  # attributes need a row of their device
            link.intercept = lambda _: None
            while "holds" in (link.flush().error or ""):
                link.decide(accepts=True)
            link.assert_equal()
    assert link.verify() == (sum(len(link.rows(link.edge, name)) for name in NAMES), 0, 0, 0)


@pytest.mark.parametrize(
    ("failure", "pauses_s", "quiet_failures"),
    [
        (Refusal(Reason.BUSY), [1] * 7, 8),
        (Refusal(Reason.TABLE, "conflict"), [10] * 7, 0),
        (semantic_error("conflict"), [10] * 7, 0),
        (Refusal(Reason.UNDECLARED), [0] + [1] * 6, 5),
        (NOT_READY, [0] + [1] * 6, 5),
    ],
)
def test_a_failing_table_rests_and_shows_lasting_errors(
    link: MemoryLink, failure: object, pauses_s: list[int], quiet_failures: int
) -> None:
    errors = []
    times_ms = []

    def fail(_: object) -> object:
        errors.append(link.jobs.statuses()[0].tables[0].error)
        times_ms.append(link.simulation.now_ms)
        if isinstance(failure, CallerError) and len(errors) <= 8:
            raise failure
        return failure

    link.start()
    for time in range(2):  # a success restarts the count
        errors.clear()
        times_ms.clear()
        if isinstance(failure, Refusal):
            link.respond_to(Compare, *[fail] * 8)
        else:
            link.edge.store.on_read = fail
        link.insert([time])
        link.lose_buffer()
        link.wait(sum(pauses_s) + 25)
        assert np.rint(np.diff(times_ms[:8]) / 1_000).tolist() == pauses_s
        assert [bool(error) for error in errors[:8]] == [count > quiet_failures for count in range(8)]
        link.assert_equal()


@pytest.mark.parametrize("remedy", ["flush", "alter"])
def test_a_statement_ends_the_rest_of_a_stopped_table(link: MemoryLink, remedy: str) -> None:
    link.insert([1])
    link.respond_to(Compare, Refusal(Reason.TABLE, "conflict"))
    link.start()
    assert link.flush().error == "the table 'meters' is stopped: conflict"
    assert (link.show()["state"], link.show()["complete_until"]) == ("FAILING", None)
    assert "meters: conflict" in link.show(listings.sites_result)["error"]
    if remedy == "flush":
        link.flush()
    else:
        link.edge.apply(commands.ChangeTables.of(changes.AddColumns("plant", table="meters", columns=(MODEL,))))
    link.wait(0.5)
    assert not link.differences()
    assert link.simulation.now_ms < 1_000


def test_every_fourth_step_goes_to_deletes_or_history(current: MemoryLink, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "PARTITIONS_MAX", 1)
    current.insert(range(1_000, 4_000, 100))
    current.assert_equal()
    history, changed, deleted = (((low, low + 999),) for low in (1_000, 2_000, 3_000))
    current.edge.group.pending[current.table().id] = TableChanges(history, changed, deleted)
    current.restart_sender()
    current.flush()
    assert "".join(" hcd"[item.piece.low // 1_000] for item in current.sent(Compare)).startswith("cccdccchcccd")


def test_attributes_are_compared_only_after_changes_and_take_a_tenth_of_the_time(link: MemoryLink) -> None:
    link.create("pumps", MODEL)
    link.insert([0], name="pumps")
    link.start()
    link.assert_equal()
    link.insert([1], name="pumps")
    link.flush()
    assert link.sent(Compare) == []
    link.round_trip_ms = 1_000
    for number in range(12):
        link.set_model("pumps", "a", b"%d" % number)
        link.wait(5)
    assert link.pauses_s(Compare) == [22, 22]
    link.round_trip_ms = 10
    link.assert_equal()
    assert link.simulation.now_ms < 62_000
    assert link.jobs.statuses()[0].tables[1].sent_rows == 2


def test_attributes_do_not_wait_for_a_long_history(link: MemoryLink, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(comparison, "PARTITIONS_MAX", 1)
    link.create("pumps", MODEL)
    link.insert(range(0, 4_000, 100), name="pumps")
    link.set_model("pumps", "a", b"x")
    link.round_trip_ms = 1_000
    link.start()
    link.wait(70)
    assert link.differences("pumps")
    assert not link.differences("pumps", True)
    assert sum(item.piece.of_attributes for item in link.sent(Compare)) == 2


def test_a_flush_skips_the_pause_between_comparisons_of_attributes(link: MemoryLink) -> None:
    link.create("pumps", MODEL)
    link.insert([0], name="pumps")
    link.set_model("pumps", "a", b"x")
    link.round_trip_ms = 1_000
    link.start()
    link.assert_equal()
    assert link.simulation.now_ms < 20_000
