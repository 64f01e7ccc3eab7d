"""The trackers and buffers of a link, and the expiry of its unsent rows, on simulated clusters. No sender runs."""

import asyncio
from collections.abc import Iterator
from functools import reduce
from operator import or_

import pytest
from msgspec.structs import replace

from iotdb_cluster.cluster.maintenance import source_databases
from iotdb_cluster.common.blocks import times_of
from iotdb_cluster.common.limits import INT64_MIN, MIB
from iotdb_cluster.common.link_records import Link, LinkedTable, LinkOptions
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals
from iotdb_cluster.coordinator.links import reconnection
from iotdb_cluster.coordinator.links.trackers import BufferedRows, LinkTrackers, complete_from
from iotdb_cluster.data.link_tracking import CELL_MS, NO_CHANGES, UNKNOWN_HISTORY, TableChanges, TrackedTable
from iotdb_cluster.meta import commands
from iotdb_cluster.tables.catalog import Table
from tests.coordinator.views.support import DAY, HOUR, WEEK, advance_clocks, create_meters, insert
from tests.simulator.nodes import META_PORT, node_name
from tests.support.simulated_cluster import Trial
from tests.support.simulated_sessions import SqlSession

KEEP_MS = 20_000
ERASURE_MS = 12_000  # two rounds of expiry


class PausedLink:
    """A paused link for the database `plant`, whose trackers for one table the test operates from node 1."""

    def __init__(self, trial: Trial, table: str = "meters", since: int = INT64_MIN) -> None:
        self.trial = trial
        self._name = table
        link = Link("up", "plant", (table,), "http://center", "gw", "x", LinkOptions(since=since), pause="by the test")
        trial.decide(commands.CreateLink(replace(link, created_ms=now(trial)), False))
        self.trackers = self.client()

    def client(self, node: int = 1) -> LinkTrackers:
        return LinkTrackers(self.trial.nodes[node].context, self.trial.state().links.named("up").id)

    @property
    def table(self) -> Table:
        return next(table for table in self.trial.state().tables.tables("plant") if table.name == self._name)

    @property
    def tracked(self) -> list[TrackedTable]:
        databases = tuple(database.id for database in source_databases(self.trial.state(), self.table))
        return [TrackedTable(self.table.id, databases, "", self.table.view is None)]

    @property
    def gaps(self) -> Intervals:
        return dict(self.trial.state().links.named("up").gaps).get(self.table.id, ())

    def take(self, kept: TableChanges = NO_CHANGES) -> TableChanges:
        """Claim the changes of all groups, release all but `kept`, and return them."""
        claims = self.trial.run(self.trackers.claim(self.tracked))
        self.trial.run(self.trackers.release(claims, {self.table.id: kept}))
        return reduce(or_, (claim.tables.get(self.table.id, NO_CHANGES) for claim in claims.values()))

    def buffered(self, cursors: dict[int, int] | None = None) -> dict[int, BufferedRows]:
        groups = [group.id for group in self.trial.state().groups]
        return {
            group: self.trial.run(self.trackers.buffered(group, (cursors or {}).get(group), KEEP_MS))
            for group in groups
        }

    def cursors(self) -> dict[int, int]:
        return {group: rows.end for group, rows in self.buffered().items()}


def now(trial: Trial) -> int:
    return trial.nodes[1].context.clock.wall_ms()


def cell(time: int) -> Intervals:
    return ((time - time % CELL_MS, time - time % CELL_MS + CELL_MS - 1),)


def has_trackers(trial: Trial) -> bool:
    return any(machine.data.links.trackers for node in trial.nodes for machine in trial.machines(node).values())


@pytest.fixture(autouse=True)
def without_senders(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the sender, which also claims the changes of a paused link, from running."""
    monkeypatch.setattr(reconnection, "run_link", lambda *_: asyncio.Event().wait())


@pytest.fixture
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK, disk_free_min_bytes=8 * MIB) as single_node:
        yield single_node


@pytest.fixture
def sql(trial: Trial) -> SqlSession:
    return create_meters(trial)


def test_each_statement_is_recorded_in_its_own_set(trial: Trial, sql: SqlSession) -> None:
    insert(sql, [(0, "a", 1), (HOUR, "a", 2), (DAY, "b", 3), (WEEK, "b", 4)])
    link = PausedLink(trial)
    assert link.take() == UNKNOWN_HISTORY
    removed = TableChanges(attributes=True, attributes_removed=True)
    for statement, expected in (
        ("INSERT INTO meters (time, meter, kw) VALUES (5, 'c', NULL)", TableChanges(changed=cell(5))),
        ("UPDATE meters SET kw = 7 WHERE kw = 2", TableChanges(changed=cell(HOUR))),
        (
            "UPDATE meters SET kw = nullif(kw + 1, 4) WHERE meter = 'b'",
            TableChanges((), cell(DAY) + cell(WEEK), cell(DAY)),
        ),
        ("DELETE FROM meters WHERE kw = 7", TableChanges(deleted=cell(HOUR))),
        ("DELETE FROM meters WHERE time >= 3 AND time <= 8", TableChanges(deleted=((3, 8),))),
        ("UPDATE meters SET model = 'x' WHERE meter = 'a'", TableChanges(attributes=True)),
        ("UPDATE meters SET model = NULL WHERE meter = 'a'", removed),
        ("DELETE DEVICES FROM meters WHERE meter = 'b'", TableChanges(deleted=ALL_TIME) | removed),
    ):
        sql(statement)
        (group,) = trial.run(link.trackers.read(link.tracked)).values()
        assert (group.pending, group.is_current) == ({link.table.id: expected}, True), statement
        assert link.take() == expected


def test_claim_is_continuous_only_after_the_last_one_of_the_same_sender(trial: Trial, sql: SqlSession) -> None:
    insert(sql, [(0, "a", 1)])
    link = PausedLink(trial)
    senders = (link.trackers, link.trackers, link.client(), link.trackers, link.trackers)
    claims = [claim for sender in senders for claim in trial.run(sender.claim(link.tracked)).values()]
    assert [claim.is_continuous for claim in claims] == [False, True, False, False, True]
    assert [bool(claim.new) for claim in claims] == [True, False, False, False, False]


@pytest.mark.parametrize("statement", ["DROP TABLE meters", None])
def test_trackers_disappear_with_their_table_or_link(trial: Trial, sql: SqlSession, statement: str | None) -> None:
    insert(sql, [(0, "a", 1)])
    PausedLink(trial).take()
    trial.simulation.run_until(3_000)
    assert has_trackers(trial)
    if statement:
        sql(statement)
        trial.simulation.run_until(3_000)
        assert has_trackers(trial)  # an undo would need them
        sql(f"PURGE UNDO {sql('SHOW UNDO')[-1][0]}")
    else:
        trial.decide(commands.DropLink("up", False))
    trial.until(lambda: not has_trackers(trial), 3_000)


def test_buffers_of_all_leaders_have_every_row_or_report_a_gap() -> None:
    with Trial(1, partition_interval_ms=WEEK) as trial:
        sql = create_meters(trial)
        times = [week * WEEK for week in range(12)]
        insert(sql, [(time, "a", 0) for time in times])
        link = PausedLink(trial)
        link.take()
        cursors = link.cursors()
        insert(sql, [(time + 1, "a", 1) for time in times])
        responses = link.buffered(cursors).values()
        blocks = [block for rows in responses for part in rows.blocks.values() for block in part]
        assert all(rows.blocks and not rows.is_gap for rows in responses)
        assert sorted(time - 1 for block in blocks for time in times_of(block).tolist()) == times

        began_ms, cursors = trial.simulation.now_ms, link.cursors()
        trial.run(link.trackers.wait_for_rows(cursors, 500))
        assert trial.simulation.now_ms - began_ms >= 500
        waiting = trial.simulation.spawn(link.trackers.wait_for_rows(cursors, 15_000))
        for _ in range(20):
            sql(f"INSERT INTO meters (time, meter, note) VALUES (1, 'a', '{'x' * 60_000}')")
        trial.until(waiting.done, 1_000)

        crashed = max(map(trial.leader, cursors))
        assert crashed != 1  # the link's own node
        led = {group for group in cursors if trial.leader(group) == crashed}
        trial.crash(crashed)
        assert {group for group, rows in link.buffered(cursors).items() if rows.is_gap} == led != set()
        trial.simulation.run_until(KEEP_MS + 100)
        assert not any(node.context.link_buffers.buffers for node in trial.built())


def test_changes_survive_the_removal_of_their_group(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Trial, "removes", True)
    with Trial(1, nodes=1, replication=1, partition_interval_ms=WEEK) as trial:
        sql = create_meters(trial)
        link = PausedLink(trial)
        link.take()
        trial.add(2)
        trial.until(lambda: len(trial.state().nodes) == 2 and trial.state().change is None)
        insert(sql, [(week * WEEK, "a", 0) for week in range(12)])
        assert all(machine.data.shards() for machine in trial.machines(2).values())
        trial.send_command(1, "remove-node", target=f"{node_name(2)}:{META_PORT}")
        trial.until(lambda: len(trial.state().nodes) == 1 and trial.state().change is None)
        assert link.take() == TableChanges(changed=tuple(cell(week * WEEK)[0] for week in range(12)))


def stored_times(trial: Trial, sql: SqlSession) -> list[int]:
    """Let the rows of `meters` expire under a TTL of a day, and return the times of those that were not erased."""
    sql("FLUSH")
    sql("ALTER TABLE meters SET PROPERTIES TTL=1d")
    trial.simulation.run_until(ERASURE_MS)
    sql("ALTER TABLE meters SET PROPERTIES TTL='INF'")
    return [time for (time,) in sql("SELECT time FROM meters ORDER BY 1")]


def test_expiry_waits_for_the_oldest_unsent_row(trial: Trial, sql: SqlSession) -> None:
    times = [now(trial) - weeks * WEEK for weeks in (40, 30, 20, 10)]
    insert(sql, [(time, "a", 0) for time in times])
    link = PausedLink(trial, since=times[1])
    assert complete_from(trial.nodes[1].context, link.table, now(trial)).latest == INT64_MIN
    assert stored_times(trial, sql) == times[1:]
    link.take(TableChanges(history=((times[2], times[3]),)))
    assert stored_times(trial, sql) == times[2:]
    link.take()
    assert (stored_times(trial, sql), link.gaps) == ([], ())
    assert times[3] < complete_from(trial.nodes[1].context, link.table, now(trial)).latest < now(trial) - DAY


def test_rows_become_a_gap_30_days_after_they_expire(
    trial: Trial, sql: SqlSession, caplog: pytest.LogCaptureFixture
) -> None:
    times = [now(trial) - 8 * DAY, now(trial)]
    insert(sql, [(time, "a", 0) for time in times])
    link = PausedLink(trial)
    advance_clocks(trial, 29 * DAY)
    assert (stored_times(trial, sql), link.gaps) == (times, ())
    advance_clocks(trial, DAY + HOUR)
    assert (stored_times(trial, sql), link.gaps) == (times[1:], ((times[0], times[0]),))
    gaps = link.gaps
    trial.decide(
        commands.RecordLinkedTable(trial.state().links.named("up").id, LinkedTable(link.table.id + 1, "other"))
    )
    assert link.gaps == gaps
    assert "link up may not have sent the expired rows of plant.meters" in caplog.text


def test_rows_become_a_gap_before_the_disk_is_full(trial: Trial, sql: SqlSession) -> None:
    link = PausedLink(trial)
    insert(sql, [(now(trial) - 3 * WEEK, "a", 0)])
    link.take()
    unsent = now(trial) - WEEK
    insert(sql, [(unsent, "a", 0)])
    assert stored_times(trial, sql) == [unsent]
    disk = trial.disk(1)
    disk.capacity = 1 << 40
    disk.capacity -= disk.free_bytes("/data") - 12 * MIB
    assert (stored_times(trial, sql), link.gaps) == ([], ((unsent, unsent),))


def test_ttl_of_a_path_spares_the_rows_of_a_linked_view(trial: Trial, sql: SqlSession) -> None:
    tree, old = SqlSession(trial, tables=False), now(trial) - WEEK
    tree(f"INSERT INTO root.grid.a (time, kw) VALUES ({old}, 1.0)")
    sql("CREATE VIEW grid (meter TAG, kw DOUBLE FIELD) AS root.grid.**")
    link = PausedLink(trial, "grid")
    tree("FLUSH")
    for left in ([(old,)], []):
        tree("SET TTL TO root.grid.a 1d")
        trial.simulation.run_until(ERASURE_MS)
        tree("UNSET TTL FROM root.grid.a")
        assert sql("SELECT time FROM grid") == left
        link.take()
    assert complete_from(trial.nodes[1].context, link.table, now(trial)).latest > old
