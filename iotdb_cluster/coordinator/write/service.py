"""The write service. Thrift, SQL INSERT, REST, MQTT, import, SELECT INTO and continuous queries all write through it.

It parses names, checks timestamps, privileges and read-only mode, and reports an error or None for every row.
`write_outcomes.outcome_of` decides whether such a row is acknowledged. Types are inferred in `untyped_rows`, the
schema is changed in `auto_creation`, and `writer` replicates the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace
from itertools import chain, groupby, repeat
from operator import attrgetter
from sys import getsizeof

import numpy as np

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Block, device_numbers, span_of
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import pick
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import INSERTED_TIME_MS_MAX, INT64_MAX, INT64_MIN, MIB
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.coordinator.access.loads import RecordedLoad
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.schema.auto_creation import AutoCreation
from iotdb_cluster.coordinator.schema.resolved_series import WriteOptions
from iotdb_cluster.coordinator.write.block_resolver import named_columns
from iotdb_cluster.coordinator.write.cached_types import SingleRows
from iotdb_cluster.coordinator.write.names import parse_device
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.untyped_rows import UntypedRows, UntypedRowsWriter
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.data.splitting import Batch, batch_of, shape_with
from iotdb_cluster.dialects import CURRENT_DIALECT, DEFAULT_DIALECT, Dialect
from iotdb_cluster.dialects.write_outcomes import WriteOutcome, most_severe, outcome_of
from iotdb_cluster.query.requests import Write
from iotdb_cluster.rpc.handler import Session, TextRow
from iotdb_cluster.rpc.ingest.caches import ComputedCache
from iotdb_cluster.rpc.ingest.values import NO_MEASUREMENTS
from iotdb_cluster.schema import split_path
from iotdb_cluster.sql.ast.statements import Insert
from iotdb_cluster.sql.request_names import NameQuoting, guess_quoting, parse_measurements
from iotdb_cluster.sql.times import semantic_error
from iotdb_cluster.tables.line_protocol.counters import FAR_FUTURE

PRESENT_MS = 366 * 86_400_000  # the distance from now within which a time reveals its unit
ROW_COLUMNS_MAX = 65_535  # a log entry counts the columns of a row in 16 bits
NAMES_CACHED_BYTES_MAX = 8 * MIB
OPTIONS_CACHED_MAX = 1_024
INSERTS_TOGETHER_MAX = 1_000  # untyped inserts per step; other tasks run between the steps
_TABLE_ROWS, _COMPARED_ROWS = WriteOptions(CURRENT_DIALECT), WriteOptions(CURRENT_DIALECT, compared=True)
_GUARDED_ROWS = _COMPARED_ROWS._replace(keeps_values=True)
_row_fields = attrgetter("device", "measurements", "time", "values")

Errors = list[CallerError | None]


class WriteService:
    """The entry point for writes, with a method for each form of input.

    Except for `write_query_result`, a method that raises CallerError has written nothing.
    """

    def __init__(
        self, node: NodeContext, privileges: PrivilegeChecker, creation: AutoCreation, writer: BlockWriter
    ) -> None:
        self._node = node
        self._privileges = privileges
        self._creation = creation
        self._writer = writer
        self.destinations = writer.destinations
        self._latest_plausible = INSERTED_TIME_MS_MAX * PER_MS[node.settings.timestamp_precision]
        self._rows = UntypedRowsWriter(node, creation, writer)
        self._fills = False
        self._undo = 0
        self._load: RecordedLoad | None = None

    def undoable(self, undo: int) -> WriteService:
        """Return a service whose typed values belong to the record with this id, or to none if that is 0."""
        service = copy(self)
        service._undo = undo
        return service

    def recording(self, load: RecordedLoad) -> WriteService:
        """Like `undoable`, for a load whose record is created and widened by its writes."""
        service = copy(self)
        service._load = load
        return service

    def filling(self) -> WriteService:
        """Return a service whose `write_table_rows` and `write_published` store values only in empty cells."""
        service = copy(self)
        service._fills = True
        return service

    def take_superseded_rows(self) -> list[tuple[str, int]]:
        """Return and forget the devices and times at which the node's filling writes have found another value."""
        rows = self._writer.compared.superseded_rows
        self._writer.compared.superseded_rows = []
        return rows

    # --- typed values -------------------------------------------------------------------------------------------------

    async def write_blocks(
        self, session: Session, batch: Batch, aligned: bool, deadline: Deadline
    ) -> list[WriteFailure]:
        """Write typed blocks from `parse_blocks`. A missing WRITE_DATA privilege refuses the whole request."""
        options = _options(session, aligned, typed=True)
        for piece in batch:
            if len(block := piece.block) and (latest := span_of(block)[1]) > self._latest_plausible:
                self._check_far_future(options, device_numbers(block)[0][0], latest)
        return await self._write_blocks(session, batch, options, deadline)

    async def write_table_rows(
        self,
        blocks: Sequence[Block],
        deadline: Deadline,
        *,
        compared: bool,
        keeps_values: bool = False,
        ignores_ttl: bool = False,
        sender: str | None = None,
    ) -> list[WriteFailure]:
        """Write rows into the hidden databases of tables. The caller has checked privileges and timestamps.

        The limits of the account `sender` apply, on future times and new devices. If the write `keeps_values`, a row
        that would change a stored value fails with `TimeCollision`.
        """
        self._privileges.require_writable()
        options = _GUARDED_ROWS if keeps_values else _COMPARED_ROWS if compared else _TABLE_ROWS
        if ignores_ttl or self._fills:
            options = options._replace(ignores_ttl=ignores_ttl, fills=self._fills)
        if self._undo:
            options = options._replace(undo=self._undo)
        now_ms = self._node.world.clock.wall_ms()
        return await self._writer.insert(batch_of(blocks), now_ms, deadline, options, sender, self._load)

    async def write_query_result(self, request: Write, deadline: Deadline, load: RecordedLoad | None = None) -> None:
        """Write rows of SELECT INTO or a continuous query. Raises the most severe error; other rows are stored."""
        session = Session(0, request.user, "Z", "", CURRENT_DIALECT)
        service = self if load is None else self.recording(load)
        failures = await service._write_blocks(
            session, batch_of([request.tablet]), _options(session, request.aligned), deadline
        )
        error = most_severe(failure.error for failure in failures)
        if error is not None:
            raise error
        if load is not None:
            load.statement.count_rows(len(request.tablet))

    async def _write_blocks(
        self, session: Session, batch: Batch, options: WriteOptions, deadline: Deadline
    ) -> list[WriteFailure]:
        if self._privileges.is_restricted(session.user):
            for device, names in self._to_authorize(session.user, [piece.block for piece in batch]):
                await self._authorize(session, device, names, deadline)
        self._privileges.require_writable()
        if self._undo:
            options = options._replace(undo=self._undo)
        return await self._writer.insert(batch, self._node.world.clock.wall_ms(), deadline, options, load=self._load)

    def _to_authorize(self, user: str, blocks: Sequence[Block]) -> dict[tuple[str, tuple[str, ...]], None]:
        """Return the (device, measurements) pairs that need a privilege check, as no subtree grant covers them."""
        devices = [block.devices.names for block in blocks]
        unchecked = set(self._privileges.outside_granted_subtrees(user, list(chain.from_iterable(devices))))
        writes: dict[tuple[str, tuple[str, ...]], None] = {}
        for block in blocks if unchecked else ():
            names, numbers = device_numbers(block)
            rows = np.flatnonzero(np.fromiter(map(unchecked.__contains__, names), np.bool_, len(names))[numbers])
            for columns, named_rows in named_columns(block, rows) if len(rows) else ():
                shape = block.shape if columns is None else shape_with(block.shape, columns)
                writes |= dict.fromkeys(zip(pick(names, np.unique(numbers[named_rows])), repeat(shape.measurements)))
        return writes

    # --- untyped values -----------------------------------------------------------------------------------------------

    async def write_strings(
        self, session: Session, rows: Sequence[TextRow], aligned: bool, deadline: Deadline
    ) -> Errors:
        """Write the string records of one request. A missing WRITE_DATA privilege refuses the whole request."""
        options = _options(session, aligned)
        if any(row.types for row in rows):  # only the 0.12 protocol mixes typed and untyped values
            options = options._replace(dialect=DEFAULT_DIALECT)
        inserts = [_parse_row(row, options, _text_quoting(session, row.device)) for row in rows]
        if options.dialect.typed_literals:
            inserts = list(map(_with_nulls, inserts))
        if self._privileges.is_restricted(session.user):
            for device, names in dict.fromkeys((insert.device, insert.measurements) for insert in inserts):
                await self._authorize(session, device, names, deadline)
        self._privileges.require_writable()
        return await self._write_each(session, inserts, deadline, authorized=True)

    async def write_statements(self, session: Session, statements: Sequence[Insert], deadline: Deadline) -> Errors:
        """Write INSERT statements, each with its own outcome."""
        inserts = [
            UntypedRows(
                insert.device, insert.measurements, insert.times, insert.columns, _options(session, insert.aligned)
            )
            for insert in statements
        ]
        return await self._write_each(session, inserts, deadline)

    async def write_published(self, session: Session, rows: Sequence[TextRow], deadline: Deadline) -> Errors:
        """Write rows from a sender that cannot receive errors (MQTT), and return an error or None for each."""
        options = WriteOptions(session.dialect, user=session.user, lenient=True, fills=self._fills)

        def parse_row(index: int) -> UntypedRows:
            return _parse_row(rows[index], options, NameQuoting.OPTIONAL)

        accepted = self._check_in_bulk(session, rows)
        if accepted and (errors := await self._rows.write_cached(accepted, options, parse_row, session.zone, deadline)):
            return errors
        return await self._write_each(session, list(map(parse_row, range(len(rows)))), deadline)

    def _check_in_bulk(self, session: Session, rows: Sequence[TextRow]) -> SingleRows | None:
        """Parse and check published rows in bulk. Return None if they must be checked one by one."""
        if not rows or session.has_ended or not self._privileges.is_writable:
            return None
        paths, names, times, cells = zip(*map(_row_fields, rows), strict=True)
        if min(times) < INT64_MIN or max(times) > min(self._latest_plausible, INT64_MAX):
            return None
        devices, user = list(map(parse_device, paths)), session.user
        if self._privileges.is_restricted(user):
            permits = self._node.meta.state.auth.permits
            if not all(permits(user, "INSERT", f"{device}.*") for device in dict.fromkeys(devices)):
                return None
        parsed = [
            [_parsed_names[measurements, NameQuoting.OPTIONAL]] * len(list(run)) for measurements, run in groupby(names)
        ]
        return SingleRows(devices, list(chain(*parsed)), times, cells)

    async def _write_each(
        self, session: Session, inserts: Sequence[UntypedRows], deadline: Deadline, *, authorized: bool = False
    ) -> Errors:
        errors: Errors = []
        for start in range(0, len(inserts), INSERTS_TOGETHER_MAX):
            errors += await self._write_step(
                session, inserts[start : start + INSERTS_TOGETHER_MAX], deadline, authorized
            )
        return errors

    async def _write_step(
        self, session: Session, inserts: Sequence[UntypedRows], deadline: Deadline, authorized: bool
    ) -> Errors:
        errors: Errors = [None] * len(inserts)
        valid: list[int] = []
        authorized |= self._privileges.is_writable and not (
            session.has_ended or self._privileges.is_restricted(session.user)
        )
        for index, insert in enumerate(inserts):
            try:
                if not authorized:
                    self._privileges.require_insert(session, insert.device, insert.measurements)
                    self._privileges.require_writable()
                self._validate(insert)
                valid.append(index)
            except CallerError as error:
                errors[index] = error
        written = await self._rows.write([inserts[index] for index in valid], session.zone, deadline)
        for index, outcome in zip(valid, written, strict=True):
            errors[index] = outcome
        return errors

    # --- checks -------------------------------------------------------------------------------------------------------

    async def _authorize(self, session: Session, device: str, names: Sequence[str], deadline: Deadline) -> None:
        """Raise if the user may not write these series or create their database. An invalid path fails later."""
        try:
            split_path(device)
        except CallerError:
            return
        self._privileges.require_insert(session, device, names)
        try:
            await self._creation.authorize_database(device, names, session.user, deadline)
        except CallerError as error:
            if outcome_of(error) is not WriteOutcome.REJECTED:
                raise

    def _validate(self, insert: UntypedRows) -> None:
        if not insert.measurements:
            raise CallerError(Status.QUERY_PROCESS_ERROR, NO_MEASUREMENTS)
        if len(insert.measurements) > ROW_COLUMNS_MAX:
            text = f"a row of {len(insert.measurements)} measurements exceeds the limit of {ROW_COLUMNS_MAX}: split it"
            raise CallerError(Status.ILLEGAL_PARAMETER, text)
        earliest, latest = min(insert.times), max(insert.times)
        if earliest < INT64_MIN or latest > INT64_MAX:
            raise CallerError(Status.ILLEGAL_PARAMETER, f"a timestamp of {insert.device} does not fit in 64 bits")
        if latest > self._latest_plausible:
            self._check_far_future(insert.options, insert.device, latest)

    def _check_far_future(self, options: WriteOptions, device: str, latest: int) -> None:
        """Refuse a timestamp after the year 2286, or report it to the log and `iotdb doctor`.

        Clients before 1.0 and the tree's MQTT messages can use any time except the present in a finer unit.
        """
        if options.dialect.strict_writes and not options.is_lenient:
            self.check_plausible(latest)
        clock, precision = self._node.world.clock, self._node.settings.timestamp_precision
        for unit, per_ms in PER_MS.items():
            if abs(latest // per_ms - clock.wall_ms()) <= PRESENT_MS:
                raise semantic_error(
                    f"the timestamp {latest} for {device} is the present in {unit}, but this cluster's "
                    f"timestamp_precision is {precision}: send times in {precision}"
                )
        example = f"user {options.user}, timestamp {latest} in a request for {device}"
        self._node.line_counters.add(FAR_FUTURE, 1, example, clock.monotonic_ms())

    def check_plausible(self, latest: int) -> None:
        """Refuse a timestamp that is so large that it is probably in a finer unit."""
        precision = self._node.settings.timestamp_precision
        if latest > self._latest_plausible:
            raise semantic_error(
                f"Current system timestamp precision is {precision}, please check whether the timestamp {latest} is "
                "correct."
            )


def _options(session: Session, aligned: bool, *, typed: bool = False) -> WriteOptions:
    return _shared_options(session.dialect, aligned, session.user, not session.sent_version, typed)


@cached(None, OPTIONS_CACHED_MAX)
def _shared_options(dialect: Dialect, aligned: bool, user: str, widens: bool, typed: bool) -> WriteOptions:
    return WriteOptions(dialect, aligned, user, widens=widens, formats_text=typed and dialect.extended_types)


def _text_quoting(session: Session, device: str) -> NameQuoting:
    return NameQuoting.OPTIONAL if session.dialect.backquoted_names else guess_quoting(device)


_parsed_names = ComputedCache[tuple[tuple[str, ...], NameQuoting], tuple[str, ...]](
    lambda key: parse_measurements(*key), lambda key: 2 * sum(map(getsizeof, key[0])) + 200, NAMES_CACHED_BYTES_MAX
)


def _parse_row(row: TextRow, options: WriteOptions, quoting: NameQuoting) -> UntypedRows:
    names, columns = _parsed_names[row.measurements, quoting], list(zip(row.values))
    return UntypedRows(parse_device(row.device), names, (row.time,), columns, options, row.types)


def _with_nulls(insert: UntypedRows) -> UntypedRows:
    """Replace the string `null` with a missing value, as string records require from 0.13 on."""
    if ("null",) not in insert.columns:
        return insert
    return replace(insert, columns=[(None,) if cells == ("null",) else cells for cells in insert.columns])
