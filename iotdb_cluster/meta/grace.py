"""The grace period of expiry: which jumps in what has expired can still be undone. See docs/design/expiry.md."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

import msgspec

from iotdb_cluster.common.limits import TTL_RULES_MAX
from iotdb_cluster.common.table_paths import is_table_path
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.continuous import ContinuousQueries
from iotdb_cluster.meta.databases import DatabaseRegistry
from iotdb_cluster.meta.freezing_history import FreezingHistory, Moment
from iotdb_cluster.meta.levels import Features
from iotdb_cluster.meta.records import DatabaseRecord
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.meta.ttl_policies import TtlPolicy
from iotdb_cluster.meta.ttls import SUBTREE_SUFFIX, TtlRules
from iotdb_cluster.meta.undo_log import UndoLog
from iotdb_cluster.meta.undo_records import UndoState
from iotdb_cluster.tables.catalog import Table

STEP_MS_MIN = 60_000  # a smaller difference between the clock and the trusted time is ordinary
HOLDS_MAX = 8  # per database, and for the clock; further changes extend the newest hold
POLICY_RULES_MAX = 4 * TTL_RULES_MAX  # beyond that, a stored policy applies its most cautious TTL to all devices


class TtlHold(NamedTuple):
    """The TTLs that a database had before a change shortened them.

    `since_ms` is the trusted time of the change, and `waited_ms` the running time since then. The next `advance` sets
    both; until then `since_ms` is None.
    """

    policy: TtlPolicy
    since_ms: int | None = None
    waited_ms: int = 0

    def advanced(self, trusted_ms: int, ran_ms: int) -> TtlHold:
        if self.since_ms is None:
            return TtlHold(self.policy, trusted_ms)
        return TtlHold(self.policy, self.since_ms, self.waited_ms + ran_ms)


class ClockHold(NamedTuple):
    """A step of the clock, which has been `lead_ms` ahead of the trusted time for `waited_ms` of running time.

    A negative lead is a step back. `since_ms` is a trusted time before the step.
    """

    lead_ms: int
    since_ms: int
    waited_ms: int = 0


class ExpiryGrace:
    """The TTL changes and clock steps that hide points, but may not erase them yet."""

    def __init__(self) -> None:
        self.sequence = 0  # changes with `trusted_ms`
        # The time of the last `advance`, without the clock's `steps`. It is None while nothing depends on it.
        self.trusted_ms: int | None = None
        self.steps: list[ClockHold] = []
        self.holds: dict[int, list[TtlHold]] = {}  # by database id, like the next two
        self.erased: dict[int, TtlPolicy] = {}  # the points that expiry may have erased, as in `TtlPolicy.at`
        self.revealed: dict[int, int] = {}  # the log index at which a tree database's points last reappeared
        self.history = FreezingHistory()
        self._rule_hold: TtlHold | None = None  # before level 12, the last change to a rule that databases inherit
        self._upgraded: list[int] = []  # databases whose earlier erasures are unknown

    def __bool__(self) -> bool:
        return self.trusted_ms is not None or any(
            (self.holds, self.erased, self.revealed, self._rule_hold, self._upgraded, self.history)
        )

    # --- reading ------------------------------------------------------------------------------------------------------

    def held_policy(self, database_id: int, current: TtlPolicy) -> TtlPolicy:
        """Return the TTLs under which a database's points may be erased."""
        for hold in self.holds.get(database_id, ()):
            current = current.longer(hold.policy)
        return current

    def _ttl_holds(self) -> Iterator[TtlHold]:
        yield from filter(None, [self._rule_hold])
        for holds in self.holds.values():
            yield from holds

    def is_due(self, ran_ms: float, grace_ms: int) -> bool:
        """Return whether `advance` would start or end the grace period of a hold."""
        return any(step.waited_ms + ran_ms >= grace_ms for step in self.steps) or any(
            hold.since_ms is None or hold.waited_ms + ran_ms >= grace_ms for hold in self._ttl_holds()
        )

    # --- TTLs ---------------------------------------------------------------------------------------------------------

    def hold_if_shortened(self, database_id: int, before: TtlPolicy, after: TtlPolicy) -> None:
        """Record a change to the TTLs of a database."""
        holds = self.holds.pop(database_id, [])
        if before.outlasts(after):
            if len(holds) == HOLDS_MAX:
                before = before.longer(holds.pop().policy)
            if len(before.rules) > POLICY_RULES_MAX:
                before = TtlPolicy(before.database, before.longest)
            holds.append(TtlHold(before))
        # A corrected change is no longer pending. Repeating it starts a new hold.
        if holds := [hold for hold in holds if hold.policy.outlasts(after)]:
            self.holds[database_id] = holds

    def hold_future_databases(self) -> None:
        """Record a change to a rule above the databases, which also applies to those that are created later."""
        self._rule_hold = TtlHold(TtlPolicy(""))

    def add_database(self, database_id: int, inherited: TtlPolicy) -> None:
        if self._rule_hold is not None and inherited.shortest is not None:
            self.holds[database_id] = [self._rule_hold._replace(policy=TtlPolicy(inherited.database))]

    def remove_database(self, database_id: int) -> None:
        self.holds.pop(database_id, None)
        self.erased.pop(database_id, None)
        self.revealed.pop(database_id, None)

    def record_erasure(self, database_id: int, expired: TtlPolicy) -> None:
        erased = expired.shorter(self.erased.get(database_id, expired))
        is_too_large = len(erased.rules) > POLICY_RULES_MAX
        self.erased[database_id] = TtlPolicy(erased.database, erased.shortest) if is_too_large else erased

    def begin(self, database_ids: Collection[int]) -> None:
        """Record the databases in which an earlier release may have erased points."""
        self._upgraded = sorted(database_ids)

    def take_upgraded(self) -> list[int]:
        upgraded, self._upgraded = self._upgraded, []
        return upgraded

    # --- time ---------------------------------------------------------------------------------------------------------

    def advance(self, index: int, clock_ms: int, elapsed_ms: int, ran_ms: int, grace_ms: int) -> int | None:
        """Record that `elapsed_ms` have passed, `ran_ms` of them as running time, and end the holds that are due.

        If a step forward has been undone, return a time before that step.
        """
        previous_ms = clock_ms if self.trusted_ms is None else self.trusted_ms
        trusted_ms = clock_ms if self.trusted_ms is None else self.trusted_ms + elapsed_ms
        lead_ms = clock_ms - trusted_ms
        undone_ms = min(
            (step.since_ms for step in self.steps if step.lead_ms > max(lead_ms, 0) + STEP_MS_MIN), default=None
        )
        self.steps = _follow_clock(self.steps, lead_ms, previous_ms, ran_ms)
        if not self.steps:
            trusted_ms = clock_ms
        elif accepted := [step.lead_ms for step in self.steps if step.waited_ms >= grace_ms]:
            trusted_ms += accepted[-1]
            self.steps = [step._replace(lead_ms=step.lead_ms - accepted[-1]) for step in self.steps[len(accepted) :]]
        self.sequence = index
        self.trusted_ms = trusted_ms
        self._age_holds(trusted_ms, ran_ms, grace_ms)
        return undone_ms

    def _age_holds(self, trusted_ms: int, ran_ms: int, grace_ms: int) -> None:
        def remaining(holds: list[TtlHold]) -> list[TtlHold]:
            return [new for hold in holds if (new := hold.advanced(trusted_ms, ran_ms)).waited_ms < grace_ms]

        self.holds = {key: kept for key, holds in self.holds.items() if (kept := remaining(holds))}
        if self._rule_hold is not None:
            self._rule_hold = next(iter(remaining([self._rule_hold])), None)

    def release(self, database_ids: Collection[int]) -> None:
        """End the grace period of these databases' TTL changes."""
        for database_id in database_ids:
            self.holds.pop(database_id, None)

    def release_all(self, index: int, clock_ms: int | None) -> None:
        """End all grace periods, and trust this time. None means that nothing depends on the time."""
        self.sequence = 0 if clock_ms is None else index
        self.trusted_ms = clock_ms
        self.steps = []
        self.holds = {}
        self._rule_hold = None

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def dump(self) -> dict[str, Any]:
        return {
            "sequence": self.sequence,
            "trusted": self.trusted_ms,
            "steps": list(map(list, self.steps)),
            "holds": [[key, list(map(_dump_hold, holds))] for key, holds in sorted(self.holds.items())],
            "erased": [[key, policy.dump()] for key, policy in sorted(self.erased.items())],
            "revealed": list(map(list, sorted(self.revealed.items()))),
            "rule_hold": self._rule_hold and _dump_hold(self._rule_hold),
            "upgraded": self._upgraded,
            **({"history": msgspec.to_builtins(self.history, order="sorted", str_keys=True)} if self.history else {}),
        }

    @classmethod
    def load(cls, dumped: Mapping[str, Any] | None) -> ExpiryGrace:
        grace = cls()
        if dumped is not None:
            grace.sequence = dumped["sequence"]
            grace.trusted_ms = dumped["trusted"]
            grace.steps = [ClockHold(*step) for step in dumped["steps"]]
            grace.holds = {key: list(map(_load_hold, holds)) for key, holds in dumped["holds"]}
            grace.erased = {key: TtlPolicy.load(policy) for key, policy in dumped["erased"]}
            grace.revealed = dict(dumped["revealed"])
            grace._rule_hold = dumped["rule_hold"] and _load_hold(dumped["rule_hold"])
            grace._upgraded = list(dumped["upgraded"])
            grace.history = msgspec.convert(dumped.get("history", {}), FreezingHistory, str_keys=True)
        return grace


def _follow_clock(steps: list[ClockHold], lead_ms: int, since_ms: int, ran_ms: int) -> list[ClockHold]:
    """Return the steps, oldest first, that remain when the clock is `lead_ms` ahead of the trusted time."""
    if abs(lead_ms) <= STEP_MS_MIN:
        return []
    kept = [step._replace(waited_ms=step.waited_ms + ran_ms) for step in steps if (step.lead_ms > 0) == (lead_ms > 0)]
    for position, step in enumerate(kept):
        if lead_ms < 0 or lead_ms <= step.lead_ms + STEP_MS_MIN:
            return [*kept[:position], step._replace(lead_ms=min(step.lead_ms, lead_ms) if lead_ms > 0 else lead_ms)]
    if len(kept) == HOLDS_MAX:
        since_ms = kept.pop().since_ms
    return [*kept, ClockHold(lead_ms, since_ms)]


def _dump_hold(hold: TtlHold) -> list[Any]:
    return [hold.policy.dump(), hold.since_ms, hold.waited_ms]


def _load_hold(dumped: list[Any]) -> TtlHold:
    return TtlHold(TtlPolicy.load(dumped[0]), *dumped[1:])


# --- commands ---------------------------------------------------------------------------------------------------------


class GraceState(Protocol):
    """The parts of `MetaState` that the commands below use."""

    grace: ExpiryGrace
    tables: TableCatalog
    continuous: ContinuousQueries
    ttl_rules: TtlRules
    undo: UndoLog

    @property
    def features(self) -> Features: ...
    @property
    def registry(self) -> DatabaseRegistry: ...
    def database(self, identifier: int) -> DatabaseRecord | None: ...
    def databases(self, *, hidden: bool = False) -> list[DatabaseRecord]: ...
    def table_storage(self, path: str) -> DatabaseRecord | None: ...
    def ttl_policy(self, database: DatabaseRecord) -> TtlPolicy: ...


def depends_on_time(state: GraceState) -> bool:
    """Return whether the cluster has a TTL, a continuous query, or a statement that can be undone."""
    if state.ttl_rules or len(state.continuous) or len(state.undo):
        return True
    return any(item.ttl_ms is not None for item in state.databases(hidden=True))


def _changed_databases(state: GraceState, command: commands.Command) -> list[DatabaseRecord]:
    """Return the existing databases whose TTLs a command may shorten."""
    if isinstance(command, commands.ChangeTables):
        change = command.change
        table = state.tables.get(str(change.get("database")), str(change.get("table")))
        return list(filter(None, [None if table is None else state.table_storage(table.storage_path)]))
    if isinstance(command, commands.SetPathTtl | commands.UnsetPathTtl):
        path = command.path.removesuffix(SUBTREE_SUFFIX) + "."
        dropped = state.registry.all_set_aside() if state.features.exact_undo else ()  # the rules apply after an undo
        databases = [*state.databases(), *(item for item in dropped if not is_table_path(item.path))]
        return [item for item in databases if path.startswith(f"{item.path}.") or item.path.startswith(path[:-1])]
    if isinstance(command, commands.SetTtl | commands.RestoreItems | commands.PublishTables | commands.PublishTree):
        return state.databases(hidden=not isinstance(command, commands.SetTtl))
    return []


def _changed_view(state: GraceState, command: commands.Command) -> Table | None:
    """Return the table that a command may define as a materialized view, or freeze without erasing source rows."""
    if not isinstance(command, commands.ChangeTables):
        return None
    change, database = command.change, str(command.change.get("database"))
    if change.get("keeps_rows") and isinstance(view_id := change.get("table_id"), int):
        return state.tables.by_id(database, view_id)
    return state.tables.get(database, str(change.get("table"))) if "rollup" in change else None


def _undoable_ids(state: GraceState) -> list[int]:
    records = state.undo.all() if state.features.exact_undo else ()
    return [record.id for record in records if record.state is not UndoState.UNDONE]


def _record_view_change(state: GraceState, index: int, old: Table | None, new: Table | None) -> None:
    if new is None or new.derivation is None or not (undoable := _undoable_ids(state)):
        return
    if old is None or old.derivation is None or old.source_ids != new.source_ids:
        state.grace.history.created[new.id] = Moment(index, new.derivation.stale_since_ms or 0)
    elif not old.derivation.expired.covers(new.derivation.expired):
        state.grace.history.add_cutoffs(index, undoable[-1], new.id, old.derivation.expired)


@contextmanager
def holding_shortened_ttls(state: GraceState, index: int, command: commands.Command) -> Iterator[None]:
    """Start a grace period for each database whose TTLs the enclosed command shortens, or that it creates with one.

    Record these and the other jumps in what is frozen for the undo of earlier statements.
    """
    before = {database.id: state.ttl_policy(database) for database in _changed_databases(state, command)}
    view = _changed_view(state, command)
    yield
    _record_view_change(state, index, view, _changed_view(state, command))
    if state.features.creation_grace and (created := state.database(index)) is not None:  # its id is this index
        before[created.id] = TtlPolicy(created.path)
    for database_id, policy in before.items():
        if (database := state.database(database_id)) is not None:
            after = state.ttl_policy(database)
            state.grace.hold_if_shortened(database_id, policy, after)
            if not is_table_path(database.path) and after.outlasts(policy):
                state.grace.revealed[database_id] = index
            if policy.outlasts(after) and (undoable := _undoable_ids(state)):
                state.grace.history.add_ttls(index, undoable[-1], database_id, policy)
    # With `creation_grace`, each new database gets its own hold above.
    if isinstance(command, commands.SetPathTtl) and command.ttl_ms is not None and not state.features.creation_grace:
        path = command.path + "."
        if not is_table_path(path) and not any(path.startswith(f"{item.path}.") for item in state.databases()):
            state.grace.hold_future_databases()


def _advance(state: GraceState, index: int, command: commands.AdvanceGrace) -> None:
    grace = state.grace
    if command.after != grace.sequence:  # its times refer to an earlier state
        return
    clock_ms, per_ms = command.clock_ms, command.per_ms
    previous_ms = clock_ms if grace.trusted_ms is None else grace.trusted_ms
    undone_ms = grace.advance(index, clock_ms, command.elapsed_ms, command.ran_ms, command.grace_ms)
    now_ms = max(clock_ms, grace.trusted_ms or 0)
    if undone_ms is not None:
        with_ttl = [item.id for item in state.databases() if state.ttl_policy(item).shortest is not None]
        grace.revealed |= dict.fromkeys(with_ttl, index)
        # The windows since the step ran before their points arrived.
        state.continuous.rewind(index, undone_ms * per_ms, undone_ms * per_ms)
    state.continuous.rewind(index, (now_ms + STEP_MS_MIN) * per_ms, min(previous_ms, now_ms) * per_ms)
    for database_id in grace.take_upgraded():
        _record(state, database_id, clock_ms)
    if grace.history:
        grace.history.forget_before(min(_undoable_ids(state), default=math.inf))
    if not depends_on_time(state):
        grace.release_all(index, None)


def _record(state: GraceState, database_id: int, clock_ms: int) -> None:
    if (database := state.database(database_id)) is not None:
        policy = state.grace.held_policy(database_id, state.ttl_policy(database))
        if policy.shortest is not None:
            state.grace.record_erasure(database_id, policy.at(clock_ms))


def apply_grace_command(state: GraceState, index: int, command: commands.GraceCommand) -> None:
    match command:
        case commands.AdvanceGrace():
            _advance(state, index, command)
        case commands.EndGrace() if command.database_ids is not None:
            state.grace.release(command.database_ids)
        case commands.EndGrace():
            state.grace.release_all(index, command.clock_ms if depends_on_time(state) else None)
        case commands.RecordErasure():
            clock_ms = command.clock_ms
            for database_id in command.database_ids:
                _record(state, database_id, clock_ms)
        case commands.RestoreErasure():
            if (database := state.database(command.database_id)) is not None:
                state.grace.record_erasure(database.id, TtlPolicy.load(list(command.erased)))
