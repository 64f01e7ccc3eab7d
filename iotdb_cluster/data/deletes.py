"""Drives open deletes: the leader of the schema slot's group applies each delete intent to all affected shards.

The schema slot's log holds the intent and its shards. Which shards have applied it is tracked only in the leader's
memory. A new leader sends the intent to all of them again, and those that already have it report success, so a crash of
the leader loses nothing.

    progress = DeleteProgress()
    for action in due_actions(group, progress):     # repeat after each outcome, change of leader, or new intent
        ... propose (action.header, action.body) in the group that owns action.header.slot ...
        progress.finished(action) or progress.postponed(action)
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.entries import DeleteInShard, DeleteRetire, EntryHeader, IntentKind
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.state import Intent


@dataclass(frozen=True, slots=True)
class DeleteAction:
    """The next proposal of an open delete, for the group that owns `header.slot`.

    A `DeleteInShard` goes to the shard's group: the caller looks up the slot's epoch in meta's table and sets it in the
    header (`header._replace(slot_epoch=...)`). A `DeleteRetire` goes to the schema slot's group unchanged.
    """

    header: EntryHeader
    body: DeleteInShard | DeleteRetire

    @property
    def key(self) -> tuple[int, int, int | None]:
        """The action's identity: (database id, intent, shard key). The shard key is None for a `DeleteRetire`."""
        shard_key = self.header.shard_key if isinstance(self.body, DeleteInShard) else None
        return self.header.database_id, self.body.number, shard_key


@dataclass(slots=True)
class DeleteProgress:
    """The progress of the open deletes, as tracked by one leader during its term.

    `done` has the shards that have applied an intent, by (database id, intent). `running` has the keys of proposals
    without an outcome. `removed` has the device up to which an intent's series have been removed from the schema.
    """

    done: dict[tuple[int, int], set[int]] = field(default_factory=dict)
    running: set[tuple[int, int, int | None]] = field(default_factory=set)
    removed: dict[tuple[int, int], str] = field(default_factory=dict)

    def started(self, action: DeleteAction) -> None:
        self.running.add(action.key)

    def finished(self, action: DeleteAction) -> None:
        """Record that the action's entry was applied without an error."""
        self.running.discard(action.key)
        database_id, number, shard_key = action.key
        if shard_key is not None:
            self.done.setdefault((database_id, number), set()).add(shard_key)
        elif isinstance(action.body, DeleteRetire) and action.body.high is not None:
            self.removed[database_id, number] = action.body.high
        else:
            self.done.pop((database_id, number), None)
            self.removed.pop((database_id, number), None)

    def postponed(self, action: DeleteAction) -> None:
        """Make an action due again after its proposal failed or had an unknown outcome."""
        self.running.discard(action.key)

    def missing(self, database_id: int, intent: Intent) -> list[int]:
        """Return the keys of the shards that are not known to have applied the intent."""
        done = self.done.get((database_id, intent.number), set())
        return [shard_key for shard_key in intent.partitions if shard_key not in done]


def due_actions(group: DataGroup, progress: DeleteProgress) -> Iterator[DeleteAction]:
    """Yield the next proposals for the open deletes of all databases whose schema slot `group` owns.

    For each shard only the oldest missing intent is due, because a shard applies them in order. Proposals that are
    already running are omitted. The order is by database, intent and shard key.
    """
    for database_id in group.database_ids():
        intents = group.intents(database_id)
        if not intents:
            continue
        schema = group.schema_header(database_id)
        if group.is_fenced(schema.slot):  # the slot is moving: its next owner continues
            continue
        waiting: set[int] = set()
        open_intents = {intent.number for intent in intents}
        for intent in intents:
            missing = progress.missing(database_id, intent)
            for shard_key in missing:
                if shard_key in waiting:
                    continue
                waiting.add(shard_key)
                slot, opening = group.listed(database_id, shard_key)
                header = EntryHeader(NO_REQUEST, database_id, slot, 0, 0, shard_key)
                previous = intent.partitions[shard_key]
                if previous not in open_intents:  # retired, so it was applied; the shard may lack it after a data loss
                    previous = 0
                body = DeleteInShard(intent.number, previous, intent.delete, opening)
                action = DeleteAction(header, body)
                if action.key not in progress.running:
                    yield action
            if not missing and (database_id, intent.number, None) not in progress.running:
                low, high = progress.removed.get((database_id, intent.number), ""), None
                if intent.delete.intent is IntentKind.TIMESERIES:
                    high = group.trees()[database_id].step_end(intent.delete.patterns, low)
                yield DeleteAction(schema, DeleteRetire(intent.number, low, high))
