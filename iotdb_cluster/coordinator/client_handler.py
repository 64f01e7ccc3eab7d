"""Implements the requests of the client service: checks privileges and passes them to the parts of the coordinator."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.blocks import Block, Tablet
from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.chart_requests import ChartCall, ChartQuery, ChartRequest
from iotdb_cluster.common.dates import require_valid_dates
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.kept_messages import KeepOutcome, RejectedMessage, UnstoredMessage
from iotdb_cluster.common.load_sessions import LoadState
from iotdb_cluster.common.mqtt_counts import UnstoredLines
from iotdb_cluster.common.mqtt_rules import MqttRule, RuleMessage
from iotdb_cluster.common.postgres.queries import BoundParameter
from iotdb_cluster.common.screens import SharedScreen
from iotdb_cluster.coordinator.access.loads import describe_session_load, session_load
from iotdb_cluster.coordinator.access.logins import Logins
from iotdb_cluster.coordinator.access.privileges import PrivilegeChecker
from iotdb_cluster.coordinator.lines.catalog import LineCatalog
from iotdb_cluster.coordinator.lines.check import LineCheck
from iotdb_cluster.coordinator.lines.influx_statements import InfluxStatements
from iotdb_cluster.coordinator.lines.writer import LineWriter
from iotdb_cluster.coordinator.links.receiver import SiteReceiver
from iotdb_cluster.coordinator.links.statements import AWAIT_TIMEOUT_MS
from iotdb_cluster.coordinator.mqtt.assembly import MqttComponents
from iotdb_cluster.coordinator.mqtt.clients import MqttClients
from iotdb_cluster.coordinator.read.announced_addresses import announced_address
from iotdb_cluster.coordinator.read.fetch_metadata import MetadataFetcher
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.schema.changes import SchemaChanges
from iotdb_cluster.coordinator.schema.series_specs import lossless_notice, parse_request, series_spec
from iotdb_cluster.coordinator.table_statements import TableStatements
from iotdb_cluster.coordinator.tables.charts import chart_query
from iotdb_cluster.coordinator.tree_statements import TreeStatements
from iotdb_cluster.coordinator.write.names import parse_blocks
from iotdb_cluster.coordinator.write.parts import WriteFailure
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.coordinator.write.writer import BlockWriter
from iotdb_cluster.dialects import DIALECTS_BY_NAME, Dialect
from iotdb_cluster.dialects.write_outcomes import outcome_of
from iotdb_cluster.rpc.accounts import Credential
from iotdb_cluster.rpc.client_records import ClientInterface
from iotdb_cluster.rpc.handler import (
    Completion,
    Deferred,
    InsertKind,
    MetadataKind,
    Redirect,
    ResultSet,
    SeriesRequest,
    ServerProperties,
    Session,
    StatementKind,
    TemplateRequest,
    TextRow,
)
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.runtime.turns import paced
from iotdb_cluster.schema import SeriesSpec
from iotdb_cluster.sql.ast.expressions import Binary, Constant, ConstantKind, Path, TimeOperand
from iotdb_cluster.sql.ast.queries import Query, SelectItem
from iotdb_cluster.sql.ast.statements import Delete, DeleteStorageGroups, DeleteTimeseries, SetStorageGroup
from iotdb_cluster.sql.request_names import parse_path, parse_series_path
from iotdb_cluster.tables.charts.reach import link_denial
from iotdb_cluster.tables.parsing.parser import is_allowed_in_tree_session, is_long_running, is_query

_LISTING = re.compile(r"\s*(?:show|count|desc|describe)\b", re.IGNORECASE)
SESSION_ZONES_MAX = 256
_session_zone = cached(None, SESSION_ZONES_MAX)(zone_info)


@dataclass(eq=False, repr=False)
class CoordinatorHandler:
    """The node's `rpc.handler.ClientHandler`, which passes each client call to the component that executes it."""

    _node: NodeContext
    _writer: BlockWriter
    _writes: WriteService
    _metadata: MetadataFetcher
    _changes: SchemaChanges
    _queries: QueryExecutor
    _statements: TreeStatements
    _tables: TableStatements
    _influx: InfluxStatements
    _lines: LineWriter
    _mqtt: MqttComponents
    _privileges: PrivilegeChecker
    _logins: Logins
    _sites: SiteReceiver
    mqtt_clients: MqttClients

    # --- sessions -----------------------------------------------------------------------------------------------------

    def properties(self) -> ServerProperties:
        settings = self._node.settings
        return ServerProperties(
            settings.timestamp_precision,
            read_only=self._privileges.read_only,
            default_dialect=DIALECTS_BY_NAME[settings.default_dialect],
        )

    @property
    def is_restoring(self) -> bool:
        return self._node.meta.state.excludes_writers

    def query_timeout_ms(self, statement: str = "") -> int:
        return AWAIT_TIMEOUT_MS if statement and is_long_running(statement) else self._node.settings.query_timeout_ms

    def cancel(self, query_id: int) -> None:
        self._queries.kill(query_id)

    async def login(
        self, user: str, password: str, address: str, interface: ClientInterface, is_proxied: bool = False
    ) -> Credential:
        return await self._logins.check(user, password, address, interface, is_proxied)

    async def open_screen(self, token: str, address: str, *, is_repeated: bool) -> tuple[str, Credential, SharedScreen]:
        return await self._logins.check_screen(token, address, is_repeated=is_repeated)

    async def chart_query(self, session: Session, call: ChartCall[ChartRequest]) -> ChartQuery:
        return await chart_query(self._node, session, call)

    # --- statements ---------------------------------------------------------------------------------------------------

    async def execute(
        self, session: Session, statement: str, kind: StatementKind, *, fetch_rows: int, timeout_ms: int, query_id: int
    ) -> ResultSet | Completion | None:
        if session.screen is not None:
            raise link_denial()
        call = StatementCall(session, statement, _session_zone(session.zone), fetch_rows, timeout_ms, query_id)
        is_table_statement = session.tables or (session.dialect.ts_blocks and is_allowed_in_tree_session(statement))
        session.require_open()
        if session.is_trial and not (is_query(statement) or _LISTING.match(statement)):  # others may write, or wait
            raise Deferred
        result = await (self._tables if is_table_statement else self._statements).execute(call, kind)
        return (
            result
            if result is None or isinstance(result, Completion)
            else await _discard_if_session_ended(session, result)
        )

    async def prepare(self, session: Session, name: str, statement: str, query_id: int) -> int:
        return await self._tables.prepare(
            StatementCall(session, statement, zone_info(session.zone), 1, 0, query_id), name
        )

    async def execute_prepared(
        self,
        session: Session,
        name: str,
        parameters: tuple[BoundParameter, ...],
        *,
        fetch_rows: int,
        timeout_ms: int,
        query_id: int,
    ) -> ResultSet | Completion | None:
        prepared = session.named_statements().get(name)
        call = StatementCall(session, prepared.text, _session_zone(session.zone), fetch_rows, timeout_ms, query_id)
        result = await self._tables.execute_prepared(call, prepared, parameters, "any")
        if result is None or isinstance(result, Completion):
            return result
        return await _discard_if_session_ended(session, result)

    async def execute_batch(self, session: Session, statements: Sequence[str]) -> Sequence[CallerError | None]:
        return await (self._tables if session.tables else self._statements).batch(session, statements)

    async def raw_query(
        self,
        session: Session,
        paths: Sequence[str],
        start: int,
        end_exclusive: int,
        *,
        fetch_rows: int,
        timeout_ms: int,
        query_id: int,
    ) -> ResultSet:
        """Select the points of the given full paths with `start <= time < end_exclusive`."""
        items = _select_items([parse_series_path(path, session.dialect) for path in paths])
        text = f"raw query of {len(paths)} paths from {start} to {end_exclusive}"
        call = StatementCall(session, text, zone_info(session.zone), fetch_rows, timeout_ms, query_id)
        low = Binary(">=", TimeOperand(), Constant(ConstantKind.NUMBER, str(start)))
        high = Binary("<", TimeOperand(), Constant(ConstantKind.NUMBER, str(end_exclusive)))
        query = Query(items=items, from_=("root",), where=Binary("&", low, high))
        return await _discard_if_session_ended(session, await self._queries.execute(call, query))

    # --- inserts ------------------------------------------------------------------------------------------------------

    async def insert(
        self, session: Session, blocks: Sequence[Block], kind: InsertKind, *, aligned: bool = False
    ) -> Redirect | None:
        session.require_open()
        for block in blocks:
            require_valid_dates(block)
        batch = parse_blocks(blocks, modern=session.dialect.backquoted_names)
        load = await session_load(self._node, session) if session.load else None
        writes = self._writes if load is None else self._writes.recording(load)
        failures = await writes.write_blocks(session, batch, aligned, self._node.write_deadline())
        if failures:
            raise request_error(failures, blocks, kind)
        if load is not None:
            await load.add_stored_rows(sum(map(len, blocks)))
        return await self._redirect(session, batch[0].block) if kind.one_device else None

    async def describe_load(self, session: Session) -> tuple[LoadState, str]:
        return await describe_session_load(self._node, session)

    async def insert_table(self, session: Session, tablet: Tablet, categories: bytes) -> None:
        session.require_open()
        require_valid_dates(tablet)
        await self._tables.insert_tablet(session, tablet, categories)

    async def insert_lines(self, session: Session, database: str, body: bytes, unit_ns: int) -> None:
        session.require_open()
        self._node.meta.state.check_admits_writers()  # before the database is looked up
        await self._lines.write(session, database, body, unit_ns)

    async def check_lines(self, session: Session, database: str, body: bytes, unit_ns: int) -> None:
        session.require_open()
        catalog = LineCatalog(self._node, self._privileges, self._lines.widener, session)
        await LineCheck(self._node, catalog, database).run(session.user, body, unit_ns)

    async def require_site(self, session: Session) -> None:
        await self._node.meta.barrier(self._node.write_deadline())
        self._sites.site_of(session)

    async def receive_from_site(self, session: Session, body: bytes) -> bytes:
        return await self._sites.receive(session, body)

    async def execute_influxql(self, session: Session, text: str, database: str) -> list[dict[str, Any]]:
        return await self._influx.execute(session, text, database)

    async def insert_text(
        self, session: Session, rows: Sequence[TextRow], kind: InsertKind, *, aligned: bool = False
    ) -> Redirect | None:
        session.require_open()
        errors = await self._writes.write_strings(session, rows, aligned, self._node.write_deadline())
        if any(errors):
            if len(rows) == 1 and kind is InsertKind.STRING_RECORD and errors[0] is not None:
                raise errors[0]
            raise CallerError(Status.MULTIPLE_ERROR, "some rows were not completely written", errors)
        return None

    async def insert_published(self, session: Session, rows: Sequence[TextRow]) -> None:
        session.require_open()
        errors = await self._mqtt.writers.tree.write(session, rows)
        if any(errors):
            raise CallerError(Status.MULTIPLE_ERROR, "some rows were not completely written", errors)

    async def insert_published_lines(
        self, session: Session, database: str, payload: bytes, unstored: UnstoredLines
    ) -> None:
        session.require_open()
        self._node.meta.state.check_admits_writers()  # before the database is looked up
        await self._mqtt.writers.lines.write(session, database, payload, unstored)

    async def keep_messages(self, session: Session, messages: Sequence[UnstoredMessage]) -> list[KeepOutcome]:
        return await self._mqtt.keeper.keep(session, messages)

    async def keep_payloads(self, session: Session, messages: Sequence[RejectedMessage]) -> list[KeepOutcome]:
        return await self._mqtt.keeper.keep_payloads(session, messages)

    def mqtt_rule(self, topic: str) -> MqttRule | None:
        return self._node.meta.state.mqtt_rules.topics.match(topic)

    async def insert_by_rules(self, session: Session, messages: Sequence[RuleMessage]) -> None:
        session.require_open()
        errors = await self._mqtt.writers.rules.write(session, messages)
        if any(errors):
            raise CallerError(Status.MULTIPLE_ERROR, "some messages were not completely written", errors)

    async def _redirect(self, session: Session, block: Block) -> Redirect | None:
        """Return a redirect to the leader that stores the block, if redirects are enabled and it is another node."""
        settings = self._node.settings
        location = self._writer.leader_hint(block) if settings.redirect_clients else None
        address = self._queries.leader_address(location.group) if location is not None else None
        if address is None:
            return None
        # another process behind the same port
        if (address.host, address.client_port) == (settings.address.host, settings.address.client_port):
            return None
        announced = await announced_address(self._node, session, address)
        return None if announced is None else Redirect(*announced)

    # --- schema -------------------------------------------------------------------------------------------------------

    async def create_timeseries(
        self, session: Session, specs: Sequence[SeriesRequest], multi: bool
    ) -> Completion | None:
        deadline = self._node.write_deadline()
        specs = [parse_request(spec, session.dialect) async for spec in paced(specs)]
        operation = "CREATE_MULTI_TIMESERIES" if multi else "CREATE_TIMESERIES"
        paths = [spec.path for spec in specs]
        await self._privileges.require_new_series(session, operation, paths, deadline)
        self._privileges.require_writable()
        definitions: list[SeriesSpec | CallerError] = []
        async for spec in paced(specs):
            try:
                definitions.append(series_spec(spec, session.dialect))
            except CallerError as error:
                definitions.append(error)
        notice = lossless_notice(spec.props.items() for spec in specs if spec.props)
        if session.dialect.aligned_series:
            if not multi:
                await self._create_together(specs, definitions, session.dialect, deadline)
                return notice
            definitions = await self._changes.match_alignment(definitions, session.dialect, deadline)
        outcomes = await self._changes.create_series(definitions, deadline)
        failed = [outcome for outcome in outcomes if outcome is not None]
        if failed and not multi:
            raise failed[0]
        if failed:
            raise CallerError(Status.MULTIPLE_ERROR, "some timeseries were not created", outcomes)
        return notice

    async def _create_together(
        self,
        requests: Sequence[SeriesRequest],
        specs: Sequence[SeriesSpec | CallerError],
        dialect: Dialect,
        deadline: Deadline,
    ) -> None:
        """Create all of the series or none of them."""

        def declared() -> list[SeriesSpec]:
            valid = []
            for spec in specs:
                if isinstance(spec, CallerError):
                    raise spec
                valid.append(spec)
            return valid

        names = [(request.path, request.alias or None) for request in requests]
        await self._changes.create_together(names, declared, dialect, deadline)

    async def delete_timeseries(self, session: Session, paths: Sequence[str]) -> None:
        parsed = tuple(parse_series_path(path, session.dialect) for path in paths)
        await self._statements.update(session, DeleteTimeseries(parsed))

    async def set_storage_group(self, session: Session, path: str) -> None:
        await self._statements.update(session, SetStorageGroup(parse_path(path)))

    async def delete_storage_groups(self, session: Session, paths: Sequence[str]) -> None:
        await self._statements.update(session, DeleteStorageGroups(tuple(map(parse_path, paths))))

    async def delete_data(self, session: Session, paths: Sequence[str], start: int, end: int) -> None:
        # Before 1.0, `a.b` can be parsed in two ways. A path that matches nothing is not an error here, so delete both.
        interpretations = [
            interpretation
            for path in paths
            for interpretation in (parse_path(path), parse_series_path(path, session.dialect))
        ]
        await self._statements.update(session, Delete(tuple(dict.fromkeys(interpretations)), start, end))

    async def metadata(self, session: Session, kind: MetadataKind, column_path: str) -> str | Sequence[str]:
        metadata = await self._metadata.fetch(session.user, kind, parse_path(column_path))
        session.require_open()
        return metadata

    async def create_template(self, session: Session, _: TemplateRequest) -> None:
        await self._refuse(session, "CREATE_TEMPLATE", "createSchemaTemplate")

    async def set_template(self, session: Session, _name: str, _path: str) -> None:
        await self._refuse(session, "SET_SCHEMA_TEMPLATE", "setSchemaTemplate")

    async def _refuse(self, session: Session, operation: str, call: str) -> None:
        await self._privileges.require(session, operation, deadline=self._node.write_deadline())
        self._privileges.require_writable()
        raise CallerError(Status.UNSUPPORTED_OPERATION, f"{call} is not supported")


async def _discard_if_session_ended(session: Session, result: ResultSet) -> ResultSet:
    """Return the result, or close it and raise if the session ended during planning.

    The plan may then have used the grants of another account.
    """
    if session.has_ended:
        await result.close()
        session.require_open()
    return result


def _select_items(paths: Sequence[str]) -> tuple[SelectItem, ...]:
    """Convert full paths to the select list of a SELECT ... FROM root."""
    if not paths:
        raise CallerError(Status.EXECUTE_STATEMENT_ERROR, "the query needs at least one path")
    for path in paths:
        if not path.startswith("root."):
            raise CallerError(Status.EXECUTE_STATEMENT_ERROR, f'{path} is not a path: paths begin with "root."')
    return tuple(SelectItem(Path(path.partition(".")[2])) for path in paths)


def request_error(failures: Sequence[WriteFailure], blocks: Sequence[Block], kind: InsertKind) -> CallerError:
    """Combine the failures of an insert into its error: a single status, or one per tablet or per row."""
    # A row can fail twice, for example with an invalid value and then a timeout: the more severe error must win.
    failures = sorted(failures, key=lambda failure: -outcome_of(failure.error))
    if kind is InsertKind.RECORD:
        return failures[0].error
    if (
        kind is InsertKind.TABLET
        and len(blocks[0].devices.names) == 1
        and all(failure.rows is None for failure in failures)
    ):
        return failures[0].error
    by_tablet = kind is InsertKind.TABLETS
    starts = list(accumulate(map(_tablet_count if by_tablet else len, blocks), initial=0))
    parts: list[CallerError | None] = [None] * starts[-1]
    for failure in failures:
        start, devices = starts[failure.origin], blocks[failure.origin].devices
        failed: Iterable[int]
        if failure.rows is None or (by_tablet and len(devices.names) == 1):
            failed = range(starts[failure.origin + 1] - start)
        elif by_tablet and devices.index is not None:
            failed = set(devices.index[failure.rows].tolist())
        else:
            failed = failure.rows.tolist()
        for part in failed:
            parts[start + part] = parts[start + part] or failure.error
    return CallerError(
        Status.MULTIPLE_ERROR, f"some {'tablets' if by_tablet else 'rows'} were not completely written", parts
    )


def _tablet_count(block: Block) -> int:
    return len(block.devices.names)
