"""Remembers how read access has changed since the oldest statement that can be undone; see docs/design/undo.md.

Access is described by *facts* about accounts, tables and screens. Only their changes are stored, so the history is
empty while nothing changes, and its size does not depend on the number of undo records. Since level 12.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any, Protocol

import msgspec

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.grantors import Holder
from iotdb_cluster.auth.tag_grants import TagGrant
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.levels import Features
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.meta.screens import Screens
from iotdb_cluster.meta.table_catalog import TableCatalog
from iotdb_cluster.meta.tag_grants import known_table_ids
from iotdb_cluster.meta.undo_log import UndoLog
from iotdb_cluster.meta.undo_records import DroppedAccount
from iotdb_cluster.tables.catalog import Table

# A former fact beyond these limits is forgotten. That can only make an undo find a new reader who is none.
FORMER_CHARS_MAX = 16 * MIB
FORMER_CHARS_PER_SUBJECT_MAX = MIB
_DESCRIBED_CHANGES = ("RenameTable", "RenameColumn", "DefineView", "DefineRollup")

type Subject = tuple[str, str | int]
"""What facts are about: a user or role by its name, a table by its id, or all screens."""
SCREENS: Subject = ("screens", "")


class _Fact(msgspec.Struct, frozen=True, array_like=True):
    """The base of the facts, which are a stored format."""


class Account(_Fact, frozen=True, tag="account"):
    """The identity of a user, which tells it from others that have had its name."""

    identity: str


class Membership(_Fact, frozen=True, tag="role"):
    """A role of a user."""

    role: str


class TableRead(_Fact, frozen=True, tag="select"):
    """A grant of SELECT. Its condition is empty if it covers all devices."""

    grant: TagGrant


class PathRead(_Fact, frozen=True, tag="path"):
    """A pattern of readable series, and the privilege and the pattern by which REVOKE names its grant."""

    pattern: str
    privilege: str
    scope: str


class TableName(_Fact, frozen=True, tag="name"):
    """The name of a table or view, by which grants and screens refer to it."""

    name: str


class TagName(_Fact, frozen=True, tag="tag"):
    """The name of the tag at a position, by which grants refer to it."""

    position: int
    name: str


class ViewQuery(_Fact, frozen=True, tag="query"):
    """The revision of a view's query, and so of its sources and its owner."""

    revision: int


class ScreenLink(_Fact, frozen=True, tag="link"):
    """A screen whose link shows these charts. `user` is empty for the administrator."""

    user: str
    name: str
    charts: tuple[str, ...]


type Fact = Account | Membership | TableRead | PathRead | TableName | TagName | ViewQuery | ScreenLink
_DECODER = msgspec.json.Decoder(Fact)


def holder_subject(holder: Holder) -> Subject:
    return "role" if holder[0] else "user", holder[1]


def table_subject(table: Table) -> Subject:
    return "table", table.id


def holder_facts(auth: AuthState, holder: Holder) -> set[Fact]:
    """Return what a user or role may read by its own grants, and the identity and roles of a user."""
    is_role, name = holder
    facts: set[Fact] = {*map(TableRead, auth.own_selects(holder)), *(PathRead(*row) for row in auth.own_reads(holder))}
    if not is_role and (identity := account_of(auth, name)) is not None:
        facts |= {Account(identity), *map(Membership, auth.roles_of(name))}
    return facts


def table_facts(table: Table) -> set[Fact]:
    facts: set[Fact] = {TableName(table.name), *(TagName(place, tag.name) for place, tag in enumerate(table.tags))}
    definition = table.derivation or table.query
    return facts if definition is None else facts | {ViewQuery(definition.revision)}


def screen_facts(screens: Screens) -> set[Fact]:
    shared = (screen for screen in screens.all() if screen.token_hash and not screen.is_paused)
    return {ScreenLink(screen.user, screen.name, screen.charts) for screen in shared}


def _texts(facts: Iterable[Fact]) -> list[str]:
    return sorted(msgspec.json.encode(fact).decode() for fact in facts)


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=12).hexdigest()


class _FormerFact(msgspec.Struct, frozen=True, array_like=True):
    """A fact, as JSON, that held between two meta commands. `since` is 0 if it is older than all records."""

    text: str
    since: int
    until: int


class _Changes(msgspec.Struct, array_like=True):
    """The changes of one subject, the last at the meta index `latest`. `since` has its new facts, by digest."""

    subject: Subject
    latest: int = 0
    since: dict[str, int] = {}
    former: list[_FormerFact] = []

    @property
    def former_chars(self) -> int:
        return sum(len(fact.text) for fact in self.former)


class AccessHistory:
    """The changes of facts by subject, the least recently changed first."""

    def __init__(self, dumped: Iterable[Any] = ()) -> None:
        self._by_subject = {item.subject: item for item in msgspec.convert(list(dumped), list[_Changes])}
        self._former_chars = sum(item.former_chars for item in self._by_subject.values())

    def __bool__(self) -> bool:
        return bool(self._by_subject)

    def dump(self) -> Any:
        return msgspec.to_builtins(list(self._by_subject.values()))

    def changed_since(self, undo: int) -> set[Subject]:
        """Return the subjects whose facts may differ from those before the statement with this record id."""
        return {subject for subject, changes in self._by_subject.items() if changes.latest >= undo}

    def facts_before(self, undo: int, subject: Subject, present: Set[Fact]) -> Set[Fact]:
        """Return the facts that held just before the statement with this record id, given those that hold now."""
        changes = self._by_subject.get(subject)
        if changes is None or changes.latest < undo:
            return present
        lasting = [text for text in _texts(present) if changes.since.get(_digest(text), 0) < undo]
        ended = [fact.text for fact in changes.former if fact.since < undo <= fact.until]
        return {_DECODER.decode(text) for text in (*lasting, *ended)}

    def record(self, subject: Subject, before: Set[Fact], after: Set[Fact], step: HistoryStep) -> None:
        """Record how one command has changed the facts about a subject."""
        if before == after:
            return
        changes = self._by_subject.pop(subject, None) or _Changes(subject)
        self._by_subject[subject] = changes
        self._former_chars -= changes.former_chars
        changes.latest = step.index
        changes.former = [fact for fact in changes.former if fact.until >= step.oldest_record]

        room = min(FORMER_CHARS_PER_SUBJECT_MAX, FORMER_CHARS_MAX - self._former_chars) - changes.former_chars
        for text in _texts(before - after):
            since = changes.since.pop(_digest(text), 0)
            if since < step.newest_record and len(text) <= room:
                changes.former.append(_FormerFact(text, since, step.index))
                room -= len(text)

        # What an undo gives back to an account counts as never interrupted.
        interrupted = {fact.text: fact for fact in changes.former} if step.is_undo else {}
        resumed = set()
        for text in _texts(after - before):
            former = interrupted.get(text)
            changes.since[_digest(text)] = step.new_since if former is None else former.since
            resumed.add(former)
        changes.former = [fact for fact in changes.former if fact not in resumed]
        self._former_chars += changes.former_chars

    def forget_before(self, index: int) -> None:
        """Forget the subjects that have not changed since this meta index."""
        outdated = []
        for subject, changes in self._by_subject.items():
            if changes.latest >= index:
                break
            outdated.append(subject)
        self._forget(outdated)

    def keep_only_tables(self, table_ids: Set[int]) -> None:
        self._forget([key for key in self._by_subject if key[0] == "table" and key[1] not in table_ids])

    def _forget(self, subjects: Iterable[Subject]) -> None:
        for subject in subjects:
            self._former_chars -= self._by_subject.pop(subject).former_chars


class HistoryStep(msgspec.Struct, frozen=True):
    """A meta command, with the ids of the first and the last undo record after it.

    The facts that it adds hold from `new_since` on, unless it `is_undo` and they have held before.
    """

    index: int
    oldest_record: int
    newest_record: int
    new_since: int
    is_undo: bool


class _State(Protocol):
    auth: AuthState
    tables: TableCatalog
    screens: Screens
    undo: UndoLog
    access_history: AccessHistory

    @property
    def features(self) -> Features: ...


def _described_tables(state: _State, command: commands.Command) -> dict[Subject, Table]:
    """Return the tables and views whose facts a command can change. Drops and their undo leave the facts alone."""
    if isinstance(command, commands.PublishTables):
        return {table_subject(table): table for table in state.tables.tables(command.database.name)}
    if not isinstance(command, commands.ChangeTables) or command.change.get("type") not in _DESCRIBED_CHANGES:
        return {}
    names = command.change.get("table"), command.change.get("new_name")
    tables = (state.tables.get(str(command.change.get("database")), str(name)) for name in names if name)
    return {table_subject(table): table for table in tables if table is not None}


def _revives_unrecorded_account(state: _State, command: commands.Command) -> bool:
    """Return whether a command undoes a drop of a user or role that the history lacks, as one before level 12."""
    if not isinstance(command, commands.BeginUndo):
        return False
    return any(
        holder_subject((account.is_role, account.name)) not in state.access_history.changed_since(record.id)
        for record, account in state.undo.with_subject(DroppedAccount)
        if record.number == command.number
    )


@contextmanager
def recording_access(state: _State, index: int, command: commands.Command) -> Iterator[None]:
    """Record the changes of read access that the enclosed application of a command makes."""
    if not (len(state.undo) or isinstance(command, commands.DropUndoably)) or not state.features.exact_undo:
        yield
        return
    auth, holders = state.auth, dict[Holder, set[Fact]]()

    def remember(holder: Holder) -> None:
        if holder not in holders:
            holders[holder] = holder_facts(auth, holder)

    changes_screens = commands.ScreenCommand | commands.DropUser | commands.DropUndoably | commands.BeginUndo
    links = screen_facts(state.screens) if isinstance(command, changes_screens) else None
    tables = _described_tables(state, command)
    new_since = 0 if _revives_unrecorded_account(state, command) else index
    auth.before_change = remember
    try:
        yield
    finally:
        auth.before_change = None

    history = state.access_history
    if records := state.undo.all():
        step = HistoryStep(
            index, records[0].id, records[-1].id, new_since, is_undo=isinstance(command, commands.BeginUndo)
        )
        for holder, facts in sorted(holders.items()):
            history.record(holder_subject(holder), facts, holder_facts(auth, holder), step)
        if links is not None:
            history.record(SCREENS, links, screen_facts(state.screens), step)
        for subject, table in (described := _described_tables(state, command)).items():
            before = table_facts(tables[subject]) if subject in tables else set()
            history.record(subject, before, table_facts(table), step)
        if described.keys() - tables.keys():
            history.keep_only_tables(known_table_ids(state.tables))
    history.forget_before(records[0].id if records else index + 1)
