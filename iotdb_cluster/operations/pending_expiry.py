"""Reports the points that are hidden but not erased because of the grace period, and erases them on request."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from msgspec import UNSET

from iotdb_cluster.cluster.maintenance import UndoHolds
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.findings import Finding
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.wording import rounded_duration
from iotdb_cluster.meta import DatabaseRecord, commands
from iotdb_cluster.storage import Store
from iotdb_cluster.tables.spellings import stored_full_name

REPORTED_STEP_MS_MIN = 3_600_000  # every stop of the whole cluster looks like a step, so short ones are not reported
NAMES_SHOWN_MAX = 5


class Pending(NamedTuple):
    """A jump in what has expired. `cause` is "ttl" or "clock", and `left_ms` the running time until erasure begins."""

    cause: str
    database: DatabaseRecord
    left_ms: int


class PendingExpiry:
    """The warnings, the metric and the nodetool command of the grace period."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self.commands = [nodetool.EraseExpired.served_by(self._erase)]

    def _pending(self) -> Iterator[Pending]:
        node, state = self._node, self._node.meta.state
        grace, grace_ms = state.grace, node.settings.ttl_grace_ms
        if not grace_ms:
            return
        for database_id, holds in grace.holds.items():
            if (database := state.database(database_id)) is not None and not database.dropping:
                yield Pending("ttl", database, max(0, grace_ms - holds[0].waited_ms))
        if steps := [step for step in grace.steps if step.lead_ms >= REPORTED_STEP_MS_MIN]:
            for database in state.databases(hidden=True):
                if state.ttl_policy(database).shortest is not None:
                    yield Pending("clock", database, max(0, grace_ms - steps[0].waited_ms))

    def with_hidden_points(self) -> list[Pending]:
        """Return the pending jumps that may hide points in this node's replicas."""
        node, pending = self._node, list(self._pending())
        now_ms = node.clock.wall_ms()
        cutoffs = {
            item.database.id: node.valid_from(now_ms, node.meta.state.ttl_policy(item.database).shortest)
            for item in pending
        }
        stores = [machine.data.store for machine in node.machines.values()]
        affected = {
            database_id
            for database_id, cutoff in cutoffs.items()
            if any(self._may_have_points(store, database_id, cutoff) for store in stores)
        }
        return [item for item in pending if item.database.id in affected]

    def _may_have_points(self, store: Store, database_id: int, before: int) -> bool:
        # A large memtable does not know its first time. Its rows count once they are flushed.
        return any(
            INT64_MIN < store.unflushed_floor(shard) < before
            or any(info.first_time < before for info in store.files_of(shard))
            for shard in store.shards_up_to(database_id, (before - 1) // self._node.partition_interval)
        )

    def _names(self) -> dict[str, str]:
        """Return the names of the tables, by the paths of their hidden databases."""
        return {table.storage_path: table.full_name for table in self._node.meta.state.tables.all_tables()}

    def warnings(self) -> Iterator[Finding]:
        pending = self.with_hidden_points()
        names = self._names() if pending else {}
        for cause in sorted({item.cause for item in pending}):
            items = [item for item in pending if item.cause == cause]
            shown = sorted(names.get(item.database.path, item.database.path) for item in items)
            more = f" and {len(shown) - NAMES_SHOWN_MAX} more" if len(shown) > NAMES_SHOWN_MAX else ""
            reason, remedy = "a new or shorter TTL", "raise the TTL"
            if cause == "clock":
                lead = rounded_duration(self._node.meta.state.grace.steps[-1].lead_ms)
                reason, remedy = f"a clock that moved {lead} ahead, or a stop of that length,", "correct the clock"
            left = rounded_duration(min(item.left_ms for item in items))
            yield Finding.problem(
                f"{reason} hides rows of {', '.join(shown[:NAMES_SHOWN_MAX])}{more}, which will be erased in {left}",
                f"if that is a mistake, {remedy}; to erase them now, run iotdb nodetool erase-expired",
            )

    def _databases_named(self, path: str) -> list[int]:
        """Return the id of a tree database, or those that store a table or all tables of a database."""
        state = self._node.meta.state
        name = stored_full_name(path, state.tables.all_tables())
        tables = [table for table in state.tables.all_tables() if name in (table.database, table.full_name)]
        paths = {path, *(table.storage_path for table in tables)}
        database_ids = [item.id for item in state.databases(hidden=True) if item.path in paths]
        if database_ids or state.tables.database(name) is not None:
            return database_ids
        text = f"{path} is neither a database nor a table: give root.NAME, DATABASE or DATABASE.TABLE"
        if tables:
            text = f"{path} is a view over the tree, whose TTL erases nothing: give the tree's database"
        elif owner := next((item for item in state.databases() if path.startswith(f"{item.path}.")), None):
            text = f"the grace period applies to a whole database: give {owner.path}"
        raise CallerError(Status.ILLEGAL_PARAMETER, text)

    async def _erase(self, request: nodetool.EraseExpired) -> nodetool.GracePeriods:
        node = self._node
        deadline = node.write_deadline()
        await node.meta.barrier(deadline)
        await node.confirm_clock()
        state, names = node.meta.state, self._names()
        pending, database_ids = list(self._pending()), None
        if request.path is not UNSET:
            database_ids = self._databases_named(request.path)
            pending = [item for item in pending if item.cause == "ttl" and item.database.id in database_ids]
        rows = [
            nodetool.GracePeriod(
                name=names.get(item.database.path, item.database.path),
                cause=item.cause,
                left_ms=item.left_ms,
                ttl_ms=state.ttl_policy(item.database).shortest,
            )
            for item in pending
        ]
        clock_ms = node.clock.wall_ms()
        if not request.dry_run:
            await node.meta.propose(commands.EndGrace(database_ids=database_ids, clock_ms=clock_ms), deadline)
        databases = [item for item in state.databases(hidden=True) if database_ids is None or item.id in database_ids]
        holds = UndoHolds(node)
        numbers = {number for database in databases for number in holds.numbers(database, clock_ms)}
        return nodetool.GracePeriods(rows, clock_ms, sorted(numbers)[:NAMES_SHOWN_MAX] or UNSET)
