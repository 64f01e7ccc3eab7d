"""The trackers of links record every change, their buffers know of every gap, and expiry stops at unsent rows."""

import msgspec
import pytest

from iotdb_cluster.common.blocks import times_of
from iotdb_cluster.common.budget_accounts import unlimited_account
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.common.time_ranges import ALL_TIME, covers
from iotdb_cluster.data import link_buffers
from iotdb_cluster.data.changed_ranges import RANGES_MAX
from iotdb_cluster.data.deletes import DeleteProgress, due_actions
from iotdb_cluster.data.entries import Expire, ExpirePaths, encode
from iotdb_cluster.data.link_buffers import RowBuffer, RowBufferPool
from iotdb_cluster.data.link_tracking import (
    NO_CHANGES,
    UNKNOWN_HISTORY,
    ClaimLinkChanges,
    ForgetLinkTrackers,
    GroupClaim,
    GroupLinks,
    LinkTracker,
    ReleaseLinkChanges,
    SparedRows,
    TableChanges,
    TrackedTable,
)
from iotdb_cluster.data.moves import Fence
from tests.data.test_group import DATABASE_ID, SLOT, Log, range_delete

LINK, TABLE, CELL = 9, 7, 10
SOURCE = TrackedTable(TABLE, (DATABASE_ID,), "", True)
CLAIM = ClaimLinkChanges(LINK, (SOURCE,), CELL, 1)
SPARED = SparedRows(LINK, TABLE, INT64_MIN)


class LinkLog(Log):
    def write(self, *times: int) -> None:
        assert self.put(self.insert(times, times)).error is None

    def claim(self, body: ClaimLinkChanges = CLAIM) -> GroupClaim:
        return msgspec.convert(self.value(body), GroupClaim, str_keys=True)

    def release(self, claim: GroupClaim, kept: TableChanges = NO_CHANGES) -> None:
        self.value(ReleaseLinkChanges(LINK, claim.id, ((TABLE, kept),)))

    def unsent(self) -> TableChanges:
        return self.group.links.unsent(DATABASE_ID, LINK, TABLE)

    def buffer(self, pool: RowBufferPool, link: int = LINK) -> RowBuffer:
        return pool.open(unlimited_account(), self.group.links.buffers, link, self.group.applied)


@pytest.fixture
def log() -> LinkLog:
    """Return a group whose table is tracked, and has been sent."""
    log = LinkLog()
    log.create("s")
    log.open()
    claim = log.claim()
    assert claim.tables == claim.new == {TABLE: UNKNOWN_HISTORY}
    log.release(claim)
    return log


def test_group_without_the_table_has_no_history_and_forgets_its_tracker() -> None:
    log = LinkLog()
    assert log.claim().tables == {}
    assert b'"links"' in log.group.dump_state()
    log.value(ForgetLinkTrackers(((LINK, TABLE),)))
    assert b'"links"' not in log.group.dump_state()


def test_inserts_and_deletes_are_recorded_apart_and_survive_a_restart(log: LinkLog) -> None:
    log.write(3, 45)
    log.claim()
    log.value(range_delete(40, 47))
    (delete,) = due_actions(log.group, DeleteProgress())
    log.value(delete.body)
    log.value(Expire(5))
    log.group.checkpoint_now()
    log.group = log.replayed()
    log.write(71)
    claim = log.claim()
    assert claim.new == {TABLE: TableChanges(changed=((70, 79),), deleted=((40, 47),))}
    assert claim.tables == {TABLE: TableChanges(changed=((0, 9), (40, 49), (70, 79)), deleted=((40, 47),))}


def test_release_keeps_the_backlog_and_later_changes(log: LinkLog) -> None:
    log.write(3, 45)
    claim = log.claim()
    log.write(71)
    log.release(claim, TableChanges(changed=((45, 60),), deleted=ALL_TIME))
    assert log.unsent() == TableChanges(changed=((45, 49), (70, 79)))
    log.claim()
    log.release(claim)
    assert log.unsent() == TableChanges(changed=((45, 49), (70, 79)))


def test_repeated_claim_takes_no_further_changes(log: LinkLog) -> None:
    log.write(3)
    claim, entry = log.claim(), log.payloads[-1]
    log.write(45)
    repeated = msgspec.convert(log.put(entry).value, GroupClaim, str_keys=True)
    assert (repeated.tables, repeated.previous) == (claim.tables, ())
    log.release(claim)
    assert log.unsent() == TableChanges(changed=((40, 49),))


def test_new_version_adds_history_and_a_gap(log: LinkLog) -> None:
    log.write(3)
    log.buffer(RowBufferPool())
    claim = log.claim(ClaimLinkChanges(LINK, (TrackedTable(TABLE, (DATABASE_ID,), "2", True),), CELL, 1))
    assert claim.new == {TABLE: UNKNOWN_HISTORY | TableChanges(changed=((0, 9),))}
    assert not log.group.links.buffers


def test_sets_become_coarser_instead_of_growing() -> None:
    times = [number**2 for number in range(2, 1_000)]
    even, odd = (TableChanges(deleted=tuple((time, time) for time in times[start::2])) for start in (0, 1))
    for changes in (even | odd, (even | odd) & TableChanges(deleted=tuple((time, time) for time in times))):
        assert len(changes.deleted) <= RANGES_MAX
        assert all(covers(changes.deleted, time, time) for time in times)


def test_move_makes_the_changes_of_its_source_pending() -> None:
    sent, written = TableChanges(deleted=((1, 2),)), TableChanges(changed=((10, 19),))
    source = GroupLinks([LinkTracker(LINK, SOURCE, CELL, 1, (1, 1, 1), written, sent)])
    for trackers, imported, stored, expected in (
        ([LinkTracker(LINK, SOURCE, CELL, 1)], source, {DATABASE_ID}, sent | written),
        ([], source, set(), sent | written),
        ([], source, {DATABASE_ID}, sent | written | UNKNOWN_HISTORY),
        ([LinkTracker(LINK, SOURCE, CELL, 1)], GroupLinks(), set(), UNKNOWN_HISTORY),
    ):
        target = GroupLinks(trackers)
        target.adopt(imported, {DATABASE_ID}, stored)
        assert [tracker.pending for tracker in target.watching[DATABASE_ID]] == [expected]


def test_buffer_returns_whole_entries_once_and_frees_them(log: LinkLog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_buffers, "READ_BYTES", 1_500)
    pool = RowBufferPool()
    buffer = log.buffer(pool)
    for time in range(5):
        log.write(time)
        log.put(log.payloads[-1])
    cursor, reads = buffer.start, []
    while (rows := buffer.read(cursor, log.group.applied)).blocks:
        assert buffer.read(cursor, log.group.applied)[::3] == rows[::3]
        reads.append(([int(times_of(block)[0]) for block in rows.blocks[DATABASE_ID]], rows.has_more))
        cursor = rows.end
    assert reads == [([0, 1], True), ([2, 3], True), ([4], False)]
    assert (cursor, pool.size) == (log.group.applied, 0)


def test_overflow_closes_the_largest_buffer(log: LinkLog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(link_buffers, "BUFFER_BYTES_MAX", 10_000)
    log.claim(ClaimLinkChanges(LINK + 1, (SOURCE,), CELL, 1))
    pool = RowBufferPool()
    log.buffer(pool)
    read = log.buffer(pool, LINK + 1)
    for time in range(20):
        log.write(time)
        assert pool.size <= 10_000
        read.read(log.group.applied, log.group.applied)
    assert (log.group.links.buffers, pool.buffers, pool.size) == ({LINK + 1: read}, [read], 0)


def test_fence_closes_the_buffers(log: LinkLog) -> None:
    log.buffer(RowBufferPool())
    log.value(Fence(4, ((SLOT + 1, SLOT + 1, 2),), 4))
    assert not log.group.links.buffers


@pytest.mark.parametrize("by_path", [False, True])
@pytest.mark.parametrize(
    ("spared", "left"),
    [
        (SPARED, [25, 45, 65]),
        (SparedRows(LINK, TABLE, 30), [65]),
        (SparedRows(LINK, TABLE, 26), [45, 65]),
        (SparedRows(LINK, TABLE, INT64_MIN, TableChanges(history=ALL_TIME)), [25, 45, 65]),
        (SparedRows(LINK, TABLE, INT64_MIN, TableChanges(changed=((20, 29),))), [65]),
        (SparedRows(LINK + 1, TABLE, INT64_MIN), [5, 25, 45, 65]),
        (SparedRows(LINK + 1, TABLE, INT64_MAX), [65]),
    ],
)
def test_expiry_spares_a_row_inserted_while_it_is_in_flight(
    log: LinkLog, by_path: bool, spared: SparedRows, left: list[int]
) -> None:
    log.write(5, 45, 65)
    log.release(log.claim())
    entry = encode(log.header(), ExpirePaths(".*", 50, (0,), (spared,)) if by_path else Expire(50, (spared,)))
    log.write(25)
    assert log.put(entry).error is None
    assert sorted(log.points()) == left
