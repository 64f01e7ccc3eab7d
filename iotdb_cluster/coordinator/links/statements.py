"""Executes the statements that manage links and sites."""

from __future__ import annotations

from dataclasses import dataclass, replace

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport.link_messages import AWAIT_LINK, AwaitLink, LinkOutcome
from iotdb_cluster.common.errors import CallerError, Status, UnhandledStatement
from iotdb_cluster.common.link_addresses import check_address
from iotdb_cluster.common.link_records import Link, LinkOptions
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.common.sql_names import sql_name
from iotdb_cluster.common.time_ranges import ALL_TIME, Intervals
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.links import listings
from iotdb_cluster.coordinator.links.histories import history_of
from iotdb_cluster.coordinator.links.kept_rows import kept_rows
from iotdb_cluster.coordinator.read.queries import QueryExecutor, StatementCall
from iotdb_cluster.coordinator.tables.statement_handlers import AuditDetails, StatementHandlers
from iotdb_cluster.meta import META_GROUP, commands
from iotdb_cluster.meta.links import linked_tables
from iotdb_cluster.rpc.handler import Completion, ResultSet
from iotdb_cluster.runtime.world import Pool
from iotdb_cluster.sql import ParseContext
from iotdb_cluster.tables import link_statements as st
from iotdb_cluster.tables.catalog import TIME_COLUMN
from iotdb_cluster.tables.errors import semantic_error, unknown_database, unknown_table
from iotdb_cluster.tables.writes.deletes import selected_times

AWAIT_TIMEOUT_MS = 30 * DAY_MS  # of FLUSH and VERIFY, unless the client sets one; they may read years of data


@dataclass(eq=False, repr=False)
class LinkStatements:
    """Manages links and sites."""

    _node: NodeContext
    _queries: QueryExecutor

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add_with_context(st.LinkChange, self._change, self._describe)
        handlers.add(st.FlushLink, self._flush)
        handlers.add_with_context(st.VerifyLink, self._verify)
        handlers.add(st.ShowLinks, lambda *_: listings.links_result(self._node))
        handlers.add(st.ShowSites, lambda *_: listings.sites_result(self._node))

    # --- changes ------------------------------------------------------------------------------------------------------

    def _describe(self, call: StatementCall, statement: st.LinkChange) -> AuditDetails:
        return AuditDetails(fields={"statement": self._audited_text(call, statement)})

    def _audited_text(self, call: StatementCall, statement: st.LinkChange) -> str:
        """Return the text of a statement, or an equivalent one without passwords."""
        precision = self._node.settings.timestamp_precision
        if isinstance(statement, st.CreateLink):
            link = statement.link
            tables = ", ".join(sql_name(link.database, name) for name in link.selected or ())
            scope = f"TABLE {tables}" if tables else f"DATABASE {sql_name(link.database)}"
            options = listings.options_text(link.options, precision)
            login = f"TO {quote_string(link.url)} USER {sql_name(link.user)} PASSWORD ***"
            return f"CREATE LINK {sql_name(link.name)} FOR {scope} {login} WITH ({options})"
        if not isinstance(statement, st.AlterLink):
            return call.text
        clauses = [f"ALTER LINK {sql_name(statement.name)}"]
        if statement.url is not None:
            clauses.append(f"TO {quote_string(statement.url)}")
        if statement.options:
            current = self._node.meta.state.links.get(statement.name)
            changed = st.with_changes(current.options if current else LinkOptions(), statement.options)
            clauses.append(f"SET ({listings.options_text(changed, precision)})")
        return " ".join(clauses + ["PASSWORD ***"] * (statement.password is not None))

    async def _change(self, call: StatementCall, statement: st.LinkChange, context: ParseContext) -> Completion | None:
        node = self._node
        deadline = node.write_deadline()
        if isinstance(statement, st.AcceptNewEdge) and not node.meta.state.features.confirmed_edges:
            return Completion("Until all nodes of this center are upgraded, its sites accept any new edge.")
        try:
            value = await node.meta.propose(self._command(call, statement, context), deadline)
        except CallerError as error:
            if error.code is Status.QUERY_PROCESS_ERROR and not error.detailed_code:  # the meta group drops that code
                raise semantic_error(error.message) from None
            raise
        await node.meta.settle(deadline)
        if isinstance(statement, st.AcceptNewEdge):
            return Completion(
                "The next edge that logs in takes over the site. To connect it now, run FLUSH LINK there."
            )
        if not isinstance(statement, st.DecideDeletes):
            return None
        if statement.accept:
            return Completion(f"The site may now remove {count_of(value, 'rows')}.")
        return Completion(
            f"Kept {count_of(value, 'rows')}. The site can no longer remove the rows that these tables have."
        )

    def _command(self, call: StatementCall, statement: st.LinkChange, context: ParseContext) -> commands.Command:
        """Check a statement against the local meta replica, and return its command."""
        match statement:
            case st.CreateLink(link, if_not_exists):
                if self._node.meta.state.links.get(link.name) is None:
                    self._check_tables(link)
                    self._check_address(link.url, link.options)
                return commands.CreateLink(structs.replace(link, created_ms=context.now_ms), if_not_exists)
            case st.AlterLink():
                return self._alteration(statement)
            case st.PauseLink(name):
                reason = f"{call.session.user} has paused it: run ALTER LINK {sql_name(name)} RESUME"
                # An earlier reason may warn of the effect of resuming.
                return commands.PauseLink(name, self._node.meta.state.links.named(name).pause or reason)
            case st.ResumeLink(name):
                return commands.PauseLink(name, None)
            case st.AcceptLinkGaps(name):
                return commands.AcceptLinkGaps(name)
            case st.OverwriteTable():
                return self._overwrite(statement)
            case st.DropLink(name, if_exists):
                return commands.DropLink(name, if_exists)
            case st.CreateSite(site, if_not_exists):
                return commands.CreateSite(structs.replace(site, created_ms=context.now_ms), if_not_exists)
            case st.DecideDeletes(name, accept):
                return commands.DecideDeletes(name, accept, context.now)
            case st.AcceptNewEdge(name):
                return commands.AcceptNewEdge(name)
            case st.DropSite(name, if_exists):
                return commands.DropSite(name, if_exists)
        raise UnhandledStatement(type(statement).__name__)

    def _overwrite(self, statement: st.OverwriteTable) -> commands.OverwriteCopy:
        state = self._node.meta.state
        link = state.links.named(statement.name)
        name = state.tables.stored_name(link.database, statement.table)
        table = next((item for item in linked_tables(state.tables, link) if item.name == name), None)
        if table is None:
            raise semantic_error(
                f"the link '{link.name}' sends no table '{statement.table}': use its name at this edge"
            )
        if link.copy_of(table.id).history != history_of(link, table):
            text = f"the link has not compared '{table.name}' with the center yet"
            raise semantic_error(f"{text}: run FLUSH LINK {sql_name(link.name)} first")
        return commands.OverwriteCopy(link.id, table.id)

    def _check_tables(self, link: Link) -> None:
        state = self._node.meta.state
        if state.tables.database(link.database) is None:
            raise unknown_database(link.database)
        linked = {table.name for table in linked_tables(state.tables, link)}
        for name in link.selected or ():
            if state.tables.get(link.database, name) is None:
                raise unknown_table(link.database, name)
            if (table := state.tables.get(link.database, name)) is not None and table.history_source:
                raise semantic_error(
                    f"the history '{table.full_name}' is not sent: an alert at the center keeps its own"
                )
            if name not in linked:
                raise semantic_error(f"the view '{link.database}.{name}' stores no rows: link its tables instead")
            if state.sites.receives(link.database, name):
                text = f"'{link.database}.{name}' receives the rows of a site and cannot be linked"
                raise semantic_error(f"{text}: create a second link at the edge instead")

    def _check_address(self, url: str, options: LinkOptions) -> None:
        try:
            check_address(url, options.proxy, allows_plain=self._node.settings.web_plain_passwords)
        except ValueError as error:
            raise semantic_error(str(error)) from None

    def _alteration(self, statement: st.AlterLink) -> commands.AlterLink:
        link = self._node.meta.state.links.named(statement.name)
        url = statement.url or link.url
        options = st.with_changes(link.options, statement.options)
        if statement.url is not None or options.proxy != link.options.proxy:
            self._check_address(url, options)
        # Otherwise the statement could send the stored password to a server that records it.
        if statement.password is None and (url != link.url or options.proxy not in (None, link.options.proxy)):
            raise semantic_error("a new address or proxy needs the link's password again: add PASSWORD '...'")
        return commands.AlterLink(link.name, statement.url, statement.password, options if statement.options else None)

    # --- waiting ------------------------------------------------------------------------------------------------------

    async def _await(self, call: StatementCall, name: str, verified: Intervals | None) -> LinkOutcome:
        """Wait for the sender of a link, as a query that can be killed."""
        node = self._node
        request = AwaitLink(node.meta.state.links.named(name).id, node.world.random.randbytes(8).hex(), verified)

        async def wait(_runner: object) -> LinkOutcome:
            while True:
                if (pause := node.meta.state.links.named(name).pause) is not None:
                    raise semantic_error(f"the link '{name}' is paused: {pause}")
                outcome = await node.send_to_leader(META_GROUP, AWAIT_LINK, request, node.write_deadline())
                if outcome.error is not None:
                    action = "flush" if verified is None else "verify"
                    raise semantic_error(f"cannot {action} the link '{name}': {outcome.error}")
                if outcome.is_done:
                    return outcome

        return await self._queries.compute(replace(call, timeout_ms=call.timeout_ms or AWAIT_TIMEOUT_MS), wait)

    async def _flush(self, call: StatementCall, statement: st.FlushLink) -> Completion | None:
        await self._await(call, statement.name, None)
        state = self._node.meta.state
        link = state.links.named(statement.name)
        if link.gaps:
            return Completion("Some rows expired before the link could send them: see the gaps in SHOW LINKS.")
        if kept_rows(state, link):
            return Completion("The center keeps rows or values from before a break: see SHOW LINKS.")
        return None

    async def _verify(self, call: StatementCall, statement: st.VerifyLink, context: ParseContext) -> ResultSet:
        times = ALL_TIME
        if statement.condition is not None:
            arguments = statement.condition, context, TIME_COLUMN, "VERIFY LINK compares whole time ranges"
            times = await self._node.world.workers.run(selected_times, *arguments, pool=Pool.SHORT)
        if not times:
            raise semantic_error("no time meets the condition: correct it")
        outcome = await self._await(call, statement.name, times)
        return listings.verification_result(outcome.tables, self._node.settings.timestamp_precision)
