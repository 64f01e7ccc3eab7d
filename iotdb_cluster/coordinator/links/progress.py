"""What the meta leader knows about a link across its connections, and the statements that wait for it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from iotdb_cluster.cluster.transport.link_messages import LinkedTableStatus, LinkState, LinkStatus, TableVerification
from iotdb_cluster.common.link_records import Link
from iotdb_cluster.common.time_ranges import Intervals
from iotdb_cluster.tables.catalog import Table

logger = logging.getLogger(__name__)

_WORST_FIRST = (LinkState.FAILING, LinkState.HELD, LinkState.CATCHING_UP)


@dataclass(slots=True)
class TableProgress:
    """The state of one linked table. The center has all changes up to the start of the round `complete_round`."""

    complete_until_ms: int | None
    name: str = ""
    complete_round: int = 0
    is_catching_up: bool = True
    unsent: Intervals = ()
    held_rows: int = 0
    hold_advice: str | None = None
    sent_rows: int = 0
    sent_bytes: int = 0
    repaired_rows: int = 0
    surplus_rows: int = 0
    error: str | None = None
    error_round: int = 0


@dataclass(slots=True, eq=False)
class Waiter:
    """A FLUSH LINK or VERIFY LINK. It needs the changes of `round`, and was last repeated at `asked_ms`."""

    round: int
    verified: Intervals | None
    asked_ms: float
    results: list[TableVerification] | None = None


@dataclass(slots=True, eq=False)
class LinkProgress:
    """The state of one link. A round is an attempt to connect, or a claim of changes; `rounds` of them have begun."""

    link: Link
    tables: dict[int, TableProgress] = field(default_factory=dict)
    waiters: dict[str, Waiter] = field(default_factory=dict)
    rounds: int = 0
    complete_round: int = 0
    complete_until_ms: int | None = None
    is_connected: bool = False
    contact_ms: int | None = None
    sent_bytes: int = 0
    error: str | None = None
    error_round: int = 0
    is_error_lasting: bool = False
    task: asyncio.Task[object] | None = None
    wake: asyncio.Event = field(default_factory=asyncio.Event)

    def table(self, table_id: int) -> TableProgress:
        return self.tables.setdefault(table_id, TableProgress(self.complete_until_ms))

    def is_awaited_after(self, round_number: int) -> bool:
        """Return whether a statement needs a later round than this one."""
        return any(waiter.round > round_number for waiter in self.waiters.values())

    def record_connection(self) -> None:
        """Record that the center has accepted a connection."""
        if not self.is_connected:
            logger.info("link %s is connected to %s", self.link.name, self.link.url)
            for table in self.tables.values():
                table.is_catching_up = True  # until the sender has checked what the center still has
        self.is_connected = True
        self.error = None
        self.is_error_lasting = False

    def clear_completeness(self, tables: Iterable[TableProgress]) -> None:
        """Record that the center may lack rows of any age in these tables."""
        self.complete_until_ms = None
        for table in tables:
            table.complete_until_ms = None
            table.complete_round = 0
            table.is_catching_up = True

    def status(self, link: Link, tables: Sequence[Table]) -> LinkStatus:
        """Return the status of a link and its present `tables`, and of those that were dropped."""
        names = {**{table.id: table.name for table in tables}, **{record.id: record.name for record in link.tables}}
        existing = {table.id for table in tables}
        # A dropped table stays recorded for its undo, even if the link now sends another table under its name.
        latest = {names[key]: key for key in sorted(names, key=lambda key: (key in existing, key))}
        shown = existing | set(latest.values()) | (names.keys() & dict(link.gaps))
        statuses = [self._table_status(link, key, names[key], key in existing) for key in sorted(shown)]
        states = {status.state for status in statuses}
        state = self._connection_state(link) or next((item for item in _WORST_FIRST if item in states), None)
        error = link.pause or self.error
        contact = self.complete_until_ms, self.contact_ms, self.sent_bytes
        return LinkStatus(link.name, state or LinkState.CURRENT, *contact, error, statuses)

    def _connection_state(self, link: Link) -> LinkState | None:
        if link.pause is not None:
            return LinkState.PAUSED
        if self.is_connected:
            return None
        return LinkState.FAILING if self.is_error_lasting else LinkState.CONNECTING

    def _table_status(self, link: Link, table_id: int, name: str, exists: bool) -> LinkedTableStatus:
        table = self.tables.get(table_id) or TableProgress(self.complete_until_ms if exists else None)
        if not exists:
            state = LinkState.DROPPED
        elif table.error is not None:
            state = LinkState.FAILING
        elif table.held_rows:
            state = LinkState.HELD
        else:
            state = LinkState.CATCHING_UP if table.is_catching_up else LinkState.CURRENT
        return LinkedTableStatus(
            table_id,
            name,
            (self._connection_state(link) if exists else None) or state,
            table.complete_until_ms,
            table.unsent,
            table.held_rows,
            table.sent_rows,
            table.sent_bytes,
            table.repaired_rows,
            table.surplus_rows,
            table.error,
            hold_advice=table.hold_advice,
        )
