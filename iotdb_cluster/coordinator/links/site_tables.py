"""Applies the rows, comparisons and deletes of sites to the center's tables. Importing this module loads Arrow."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INT64_MAX, KIB, MIB
from iotdb_cluster.common.link_records import Site, SiteTable
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.coordinator.jobs.scheduler import is_permanent
from iotdb_cluster.coordinator.links.declarations import Declarations, mapping_of
from iotdb_cluster.coordinator.links.services import LinkServices
from iotdb_cluster.coordinator.links.settling import SiteWrites
from iotdb_cluster.coordinator.links.tables import TableRowStore
from iotdb_cluster.coordinator.tables.widenings import UnannouncedWidening
from iotdb_cluster.links import messages
from iotdb_cluster.links.checksums import cell_checksums, cells_of
from iotdb_cluster.links.differences import Differences
from iotdb_cluster.links.messages import Announce, Append, Compare, Declare, Reason, Refusal, Repair, Response
from iotdb_cluster.links.pages import OutdatedColumns, RowDecoder, UnknownDevices, decoded_bytes
from iotdb_cluster.links.rows import LinkRows, TableMapping
from iotdb_cluster.links.schemas import copy_version
from iotdb_cluster.links.scopes import ScopedDifferences, scoped_differences, undeclared_fields
from iotdb_cluster.links.slices import Extent
from iotdb_cluster.meta import commands
from iotdb_cluster.runtime.offload import run_by_cost
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

DECLARED_BYTES_MAX = 64 * MIB
COLUMN_BYTES = 400  # estimated memory of a declared column
DECLARING_MS = 5_000  # after this, the remaining tables of a request have to be declared again
SLICE_BYTES_MAX = 16 * MIB
COMPARISONS_RUNNING_MAX = 2
COMPARISON_WAIT_MS = 500  # a longer wait would delay the site's new rows
INLINE_ROWS_BYTES_MAX = 256 * KIB
APPENDED_BYTES = 8 * MIB  # of decoded rows, from which they are written before more are decoded

type CurrentSite = Callable[[], Site]  # raises CallerError once the request's connection has been replaced


class _Refused(Exception):
    def __init__(self, reason: Reason, message: str = "") -> None:
        super().__init__(message)
        self.refusal = Refusal(reason, message)


@dataclass(slots=True)
class _DeclaredTable:
    """What this node knows about a table of a site. The edge declares it again if it is evicted."""

    number: int
    version: str
    mapping: TableMapping
    decoder: RowDecoder = field(default_factory=RowDecoder)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class SiteTables:
    """Handles the requests of open connections. `count_rows` is called with the rows that a site has written."""

    def __init__(self, services: LinkServices, writes: SiteWrites, count_rows: Callable[[Site, int], None]) -> None:
        self._node = services.refreshing.node
        self._workers = self._node.world.workers
        self._writes = writes
        self._count_rows = count_rows
        self._store = TableRowStore(services)
        self._declarations = Declarations(services, self._store)
        self._declared = Cache[tuple[str, str], _DeclaredTable]("site_tables", bytes_max=DECLARED_BYTES_MAX, grows=True)
        self._comparisons = asyncio.Semaphore(COMPARISONS_RUNNING_MAX)

    async def respond(
        self, current: CurrentSite, request: Declare | Append | messages.TableRequest, version: int
    ) -> Response:
        """Return the response to a request of a message version. Raises CallerError if its outcome is unknown."""
        if isinstance(request, Append):
            return await self._append(current, request)
        if isinstance(request, Declare):
            return await self._declare(current, request)
        try:
            declared = self._declared_table(current(), request.table)
            if isinstance(request, Announce):
                return await self._decide(current, request)
            return await self._compare(current, declared, request, version)
        except (_Refused, CallerError) as error:
            return _refusal(error)

    async def _declare(self, current: CurrentSite, request: Declare) -> Response:
        patience = self._node.deadline(DECLARING_MS)
        outcomes: list[messages.Declared | Refusal] = []
        for declaration in request.tables:
            try:
                if patience.passed:
                    raise _Refused(Reason.BUSY)
                mapping, outcome = await self._declarations.declare(current, request, declaration)
                self._remember(current(), _DeclaredTable(declaration.table.number, outcome.version, mapping))
                outcomes.append(outcome)
            except (_Refused, CallerError) as error:
                outcomes.append(_refusal(error))
        return messages.Declarations(tuple(outcomes))

    def _remember(self, site: Site, declared: _DeclaredTable) -> None:
        size = declared.decoder.nbytes + COLUMN_BYTES * len(declared.mapping.table.columns)
        self._declared.put((site.name, declared.mapping.table.name), declared, size)

    def _declared_table(self, site: Site, key: messages.TableKey) -> _DeclaredTable:
        """Return a table's declaration, unless a change at the center has outdated it."""
        name = key.name
        declared = self._declared.get((site.name, name))
        table = self._node.meta.state.tables.get(site.database, name)
        if declared is None or table is None or declared.number != key.number or site.table(name) is None:
            raise _Refused(Reason.UNDECLARED)
        if declared.version != copy_version(site, table):
            raise _Refused(Reason.UNDECLARED)
        if table is not declared.mapping.table:
            earlier = declared.mapping.columns
            if any(
                (column := table.by_name.get(item.name)) is None or (column.id, column.type) != (item.id, item.type)
                for item in (*earlier.values(), declared.mapping.table.by_name[site.tag])
            ):
                raise _Refused(Reason.UNDECLARED)
            columns = {sent: table.by_name[item.name] for sent, item in earlier.items()}
            declared.mapping = mapping_of(site, table, columns)
        return declared

    async def _decode(self, site: Site, declared: _DeclaredTable, data: bytes, of_attributes: bool = False) -> LinkRows:
        cost = decoded_bytes(data) / INLINE_ROWS_BYTES_MAX
        try:
            async with declared.lock:  # an edge sends one request at a time, but nothing forces it to
                decode = declared.decoder.decode
                return await run_by_cost(self._workers, cost, decode, declared.mapping, data, of_attributes)
        except UnknownDevices:
            raise _Refused(Reason.UNKNOWN_DEVICES) from None
        finally:
            self._remember(site, declared)

    # --- new rows -----------------------------------------------------------------------------------------------------

    async def _append(self, current: CurrentSite, request: Append) -> Response:
        refused: dict[str, Refusal] = {}
        batches: list[tuple[TableMapping, LinkRows]] = []
        for batch in request.batches:
            try:
                declared = self._declared_table(current(), batch.table)
                if batch.rows:
                    batches.append((declared.mapping, await self._decode(current(), declared, batch.rows)))
            except (_Refused, CallerError) as error:
                refused[batch.table.name] = _refusal(error)
            if sum(rows.nbytes for _, rows in batches) >= APPENDED_BYTES:
                refused |= await self._store_batches(current, batches)
                batches = []
        return messages.Appended(refused | await self._store_batches(current, batches))

    async def _store_batches(
        self, current: CurrentSite, batches: Sequence[tuple[TableMapping, LinkRows]]
    ) -> dict[str, Refusal]:
        """Write rows, and return the tables that have rejected some of them for good."""
        if not batches:
            return {}
        site = current()
        with self._writes.running(site.name):
            try:
                await self._store.append(batches)
            except CallerError as error:
                refusal = _refusal(error)
            else:
                self._count_rows(site, sum(len(rows) for _, rows in batches))
                return {}
        if len(batches) == 1:
            return {batches[0][0].table.name: refusal}
        refused: dict[str, Refusal] = {}
        for batch in batches:
            refused |= await self._store_batches(current, [batch])
        return refused

    # --- comparisons --------------------------------------------------------------------------------------------------

    async def _compare(
        self, current: CurrentSite, declared: _DeclaredTable, request: Compare | Repair, version: int
    ) -> Response:
        wanted = None
        if isinstance(request, Repair) and request.rows is not None:  # even if busy: it extends the list of devices
            wanted = await self._decode(current(), declared, request.rows, request.piece.of_attributes)
        if not await completes_within(self._comparisons.acquire(), COMPARISON_WAIT_MS):
            raise _Refused(Reason.BUSY)
        try:
            mapping = declared.mapping
            stored = await self._store.read(mapping, request.piece, SLICE_BYTES_MAX)
            if isinstance(stored, Extent):
                return messages.Oversized(stored)
            if isinstance(request, Compare):
                return await self._workers.run(_checksums, mapping, stored, request, version, pool=Pool.LONG)
            undeclared: LinkRows | Extent = LinkRows()
            if request.scope and request.scope.drops_empty_rows and (others := undeclared_fields(mapping)):
                undeclared = await self._store.read(others, request.piece, SLICE_BYTES_MAX)
            if isinstance(undeclared, Extent):
                return messages.Oversized(undeclared)
            horizon = _record_of(current(), request.table.name).horizon
            stored = await self._workers.run(_in_sent_cells, mapping, stored, request, pool=Pool.LONG)
            arguments = mapping, wanted, stored, undeclared, request, horizon
            scoped = await self._workers.run(scoped_differences, *arguments, pool=Pool.LONG)
            return await self._repair(current, mapping, scoped, request, horizon)
        finally:
            self._comparisons.release()

    async def _repair(
        self, current: CurrentSite, mapping: TableMapping, scoped: ScopedDifferences, request: Repair, horizon: int
    ) -> Response:
        differences = scoped.allowed
        removes = None not in (request.announced, request.complete_from) and differences.surplus_rows > 0
        is_held = False
        if removes and not request.piece.of_attributes:  # clearing an attribute removes no history
            counts = differences.surplus_rows, request.announced or 0, differences.newest_surplus
            is_held = not await self._charge(current(), request, *counts, horizon, scoped.is_unproven)
        if differences.written_rows:
            with self._writes.running(current().name):
                await self._store.write(mapping, differences)
            self._count_rows(current(), differences.written_rows)
        if removes and not is_held:
            with self._writes.running(current().name):
                await self._store.remove(mapping, differences)
            _log_removal(current(), mapping, differences)
        counts = differences.written_rows, differences.kept_rows, differences.surplus_rows
        is_unproven = scoped.is_unproven and request.scope is not None  # responses of version 1 keep the defaults
        protected = scoped.protected_rows, scoped.protected_times
        return messages.Repaired(*counts, differences.newest_surplus, is_held, is_unproven, *protected)

    # --- deletes ------------------------------------------------------------------------------------------------------

    async def _decide(self, current: CurrentSite, request: Announce) -> Response:
        record = _record_of(current(), request.table.name)
        is_unchanged = record.horizon != request.horizon or 0 < record.held == request.rows
        is_allowed = not is_unchanged and await self._charge(
            current(), request, 0, request.rows, request.newest, request.horizon, request.is_unproven
        )
        return messages.Decision(is_allowed, _record_of(current(), request.table.name).horizon)

    async def _charge(
        self,
        site: Site,
        request: Announce | Repair,
        rows: int,
        announced: int,
        newest: int,
        horizon: int,
        is_unproven: bool,
    ) -> bool:
        node = self._node
        day = node.world.clock.wall_ms() // DAY_MS
        table = request.table.name
        charge = commands.ChargeUnprovenDeletes if is_unproven else commands.ChargeDeletes
        command = charge(site.name, request.token, table, rows, announced, newest, horizon, day)
        is_allowed = bool(await node.meta.propose(command, node.write_deadline()))
        if not is_allowed:
            text = "site %s wants to delete %d rows of %s.%s: run ALTER SITE %s ACCEPT DELETES, or REJECT DELETES"
            logger.warning(text, site.name, max(rows, announced), site.database, table, site.name)
        return is_allowed


def _refusal(error: _Refused | CallerError) -> Refusal:
    """Return the refusal that concerns only one table, or raise an error that concerns the connection."""
    if isinstance(error, _Refused):
        return error.refusal
    if isinstance(error, OutdatedColumns):
        return Refusal(Reason.UNDECLARED)
    if isinstance(error, UnannouncedWidening):  # it passes by itself, and the other tables can continue meanwhile
        return Refusal(Reason.UNDECLARED, error.message)
    if not is_permanent(error):
        raise error
    return Refusal(Reason.TABLE, error.message)


def _record_of(site: Site, table: str) -> SiteTable:
    if (record := site.table(table)) is None:
        raise CallerError(Status.STORAGE_GROUP_NOT_READY, f"the table '{table}' was dropped at the center")
    return record


def _checksums(mapping: TableMapping, stored: LinkRows, request: Compare, version: int) -> Response:
    cells = cell_checksums(mapping, stored, request.grid, version).astype("<u8")
    if cells.sum(keepdims=True).tobytes() == request.checksum:
        return messages.Checksums(None)
    return messages.Checksums(cells.tobytes() if len(stored) else b"")


def _in_sent_cells(mapping: TableMapping, stored: LinkRows, request: Repair) -> LinkRows:
    is_sent = np.unpackbits(np.frombuffer(request.cells, np.uint8), count=request.grid.cells).view(np.bool_)
    return stored.take(is_sent[cells_of(mapping, stored, request.grid)])


def _log_removal(site: Site, mapping: TableMapping, differences: Differences) -> None:
    rows, values = differences.removal_counts
    table = mapping.table.full_name
    if differences.cleared.of_attributes:
        logger.info("site %s has removed %d attributes from %s", site.name, values, table)
        return
    first = min(int(part.times.min(initial=INT64_MAX)) for part in (differences.cleared, differences.removed))
    text = "site %s has removed %d rows and %d single values from %s, at times from %d to %d"
    logger.info(text, site.name, rows, values, table, first, differences.newest_surplus)
