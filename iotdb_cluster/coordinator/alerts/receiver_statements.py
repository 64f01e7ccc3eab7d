"""Executes the statements about receivers. No result, error or audit record has a receiver's URL."""

from __future__ import annotations

from msgspec import structs

from iotdb_cluster.alerts.messages import Composer
from iotdb_cluster.auth.grouped_privileges import detailed_code
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.addresses import format_host_ports
from iotdb_cluster.common.errors import CallerError, Status, UnhandledStatement
from iotdb_cluster.common.receiver_records import Receiver, ReceiverOptions
from iotdb_cluster.common.sql_names import sql_name, tree_name
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of, duration_literal, format_utc
from iotdb_cluster.coordinator.access.grant_warnings import completion_with
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.results import rows_result
from iotdb_cluster.coordinator.tables.statement_handlers import AuditDetails, StatementHandlers
from iotdb_cluster.meta import commands
from iotdb_cluster.rpc.handler import Completion, ResultSet
from iotdb_cluster.runtime.messengers import DeliveryError, ReceiverKind
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.tables import alert_statements as st
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.information_schema import Row

TEST_GAP_MS = 10_000  # between the tests of one receiver on one node, except for the administrator's
TEST_MS_MAX = 40_000
DROP_WAIT_MS = 10_000  # for the last messages of the alerts that a receiver had
ERROR_CHARS_MAX = 500
_ANY_ADDRESS = ("", "0.0.0.0", "::")
_RESTORED = "it was restored from a backup, which has no URLs: to resume it, run ALTER RECEIVER ... URL '...'"


def composer_for(node: NodeContext, receiver: Receiver) -> Composer:
    """Return the composer of a receiver's messages. By default, their links lead to this node."""
    settings = node.settings
    host = settings.address.host if settings.web_listen_host in _ANY_ADDRESS else settings.web_listen_host
    own = f"http{'s' if settings.rpc_tls_certificate else ''}://{format_host_ports(host, settings.web_port)}"
    kind = ReceiverKind.of(receiver.url or "")
    return Composer(kind, settings.cluster_name, receiver.options.console or own, node.world.clock.wall_ms())


async def record_error(node: NodeContext, receiver: Receiver, error: str) -> bool:
    """Record why messages to a receiver's URL fail or, without an error, that they arrive. Return if that is new."""
    current, error = node.meta.state.receivers.named(receiver.name), error[:ERROR_CHARS_MAX]
    if current.error == error or current.url != receiver.url:
        return False
    since_ms = (current.failing_since_ms or node.world.clock.wall_ms()) if error else 0
    await node.meta.propose(commands.RecordReceiverError(receiver.name, since_ms, error), node.write_deadline())
    return True


def _options_text(options: ReceiverOptions) -> str:
    clauses = (
        options.console and f"console='{options.console}'",
        options.wants_problems and "problems=true",
        options.heartbeat_ms and f"heartbeat={duration_literal(options.heartbeat_ms, 'ms')}",
    )
    return ", ".join(map(str, filter(None, clauses)))


def _row(receiver: Receiver) -> Row:
    state, error = "READY", None
    if not receiver.is_active:
        state, error = "PAUSED", _RESTORED if receiver.url is None else None
    elif receiver.failing_since_ms:
        state, error = "FAILING", f"since {format_utc(receiver.failing_since_ms)}: {receiver.error}"
    return receiver.name, receiver.address, state, error, _options_text(receiver.options) or None


def _describe(call: StatementCall, statement: st.ReceiverStatement) -> AuditDetails:
    if isinstance(statement, st.CreateReceiver | st.SetReceiverUrl):
        verb = "CREATE" if isinstance(statement, st.CreateReceiver) else "ALTER"
        return AuditDetails(fields={"statement": f"{verb} RECEIVER {sql_name(statement.name)} URL ***"})
    return AuditDetails(fields={"statement": call.text})


class ReceiverStatements:
    """Creates, changes, grants, tests and lists receivers."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._tested_ms: dict[str, float] = {}  # by receiver, within the last TEST_GAP_MS

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.ReceiverStatement, self._change, _describe)
        handlers.add(st.SendTestMessage, self._test, _describe)
        handlers.add(st.ShowReceivers, self._show)

    async def _change(self, _: StatementCall, statement: st.ReceiverStatement) -> Completion | None:
        node = self._node
        command = await self._command(statement)
        deadline = node.write_deadline()
        try:
            await node.meta.propose(command, deadline)
        except CallerError as error:
            if error.code is Status.QUERY_PROCESS_ERROR and not error.detailed_code:  # the meta group drops that code
                refusal = semantic_error(error.message)
                if isinstance(statement, st.GrantReceiver):  # an unknown user or role
                    refusal.detailed_code = detailed_code(error.message) or refusal.detailed_code
                raise refusal from None
            raise
        await node.meta.settle(deadline)
        return self._remaining_grant(command) if isinstance(command, commands.ChangeReceiverGrant) else None

    def _remaining_grant(self, command: commands.ChangeReceiverGrant) -> Completion | None:
        """Return a warning if a user still has a revoked receiver through a role."""
        state = self._node.meta.state
        if command.grant or command.is_role:
            return None
        if state.receivers.visible_to(state.auth, command.name).get(command.receiver) is None:
            return None
        user = tree_name(command.name)
        text = f"{user} can still notify {sql_name(command.receiver)} through a role."
        return completion_with(WarningText(f"{text} See LIST PRIVILEGES OF USER {user}."))

    async def _command(self, statement: st.ReceiverStatement) -> commands.ReceiverChange | commands.ChangeReceiverGrant:
        match statement:
            case st.CreateReceiver(name, url, options, if_not_exists):
                receiver = Receiver(name, url, await self._address(url), structs.replace(ReceiverOptions(), **options))
                return commands.CreateReceiver(receiver, if_not_exists)
            case st.SetReceiverUrl(name, url):
                return commands.SetReceiverUrl(name, url, await self._address(url))
            case st.SetReceiverOptions(name, options):
                current = self._node.meta.state.receivers.named(name).options
                return commands.SetReceiverOptions(name, structs.replace(current, **options))
            case st.PauseReceiver(name, is_paused):
                return commands.PauseReceiver(name, is_paused)
            case st.DropReceiver(name, if_exists):
                await self._await_last_messages(name)
                return commands.DropReceiver(name, if_exists)
            case st.GrantReceiver(name, is_role, holder, grant, behavior):
                if not self._node.meta.state.features.grantors:
                    raise semantic_error("grants of receivers need this release on all nodes: finish the upgrade first")
                return commands.ChangeReceiverGrant(holder, is_role, grant, name, behavior=behavior)
        raise UnhandledStatement(type(statement).__name__)

    async def _await_last_messages(self, name: str) -> None:
        """Wait until a receiver knows that its alerts are gone. Raises CallerError if it would keep open incidents."""
        meta, deadline = self._node.meta, self._node.deadline(DROP_WAIT_MS)
        await meta.barrier(self._node.write_deadline())
        meta.state.receivers.check_unused(name, meta.state.tables)
        while (receiver := meta.state.receivers.get(name)) is not None and receiver.is_active and receiver.alerts:
            if receiver.failing_since_ms or deadline.passed:
                if count := sum(len(alert.incidents) for alert in receiver.alerts):
                    raise semantic_error(
                        f"the receiver '{name}' still has {count_of(count, 'incidents')} to resolve: try again later, "
                        f"or run ALTER RECEIVER {sql_name(name)} PAUSE first, and resolve them by hand"
                    )
                return
            await completes_within(meta.wait_for_change(), deadline.left_ms)

    async def _address(self, url: str) -> str:
        try:
            return (await self._node.world.messenger.check(url)).address
        except DeliveryError as error:
            raise semantic_error(str(error)) from None

    async def _test(self, call: StatementCall, statement: st.SendTestMessage) -> Completion:
        state, user = self._node.meta.state, call.session.user
        receiver = state.receivers.visible_to(state.auth, user).named(statement.name)
        is_administrator = user == state.auth.administrator  # others see neither the address nor errors, which have it
        if not is_administrator:
            self._admit_test(receiver)
        if receiver.url is None:
            raise semantic_error(f"the receiver '{receiver.name}' cannot be tested, because {_RESTORED}")
        messenger = self._node.world.messenger
        recipients: tuple[str, ...] = ()
        try:
            recipients = (await messenger.check(receiver.url)).recipients
            message = composer_for(self._node, receiver).test(receiver.name)
            if not await completes_within(messenger.send(receiver.url, message, recipients), TEST_MS_MAX):
                raise DeliveryError(f"no response within {TEST_MS_MAX // 1000} s: check the network and the receiver")
        except DeliveryError as error:
            await record_error(self._node, receiver, str(error))
            cause = error if is_administrator else "ask the administrator to test the receiver"
            outcome = f"reached {len(error.accepted)} of {len(recipients)} recipients"
            raise semantic_error(
                f"the test message {outcome if error.accepted else 'was not delivered'}: {cause}"
            ) from None
        await record_error(self._node, receiver, "")
        count = f"{len(recipients)} recipients at " if len(recipients) > 1 else ""
        return Completion(f"Sent a test message to {count}{receiver.address if is_administrator else receiver.name}.")

    def _admit_test(self, receiver: Receiver) -> None:
        if not receiver.is_active:
            raise semantic_error(f"the receiver '{receiver.name}' is paused: ask the administrator to resume it")
        now_ms = self._node.world.clock.monotonic_ms()
        self._tested_ms = {name: at_ms for name, at_ms in self._tested_ms.items() if now_ms - at_ms < TEST_GAP_MS}
        if receiver.name in self._tested_ms:
            raise semantic_error(
                f"the receiver '{receiver.name}' has just been tested: wait {TEST_GAP_MS // 1000} seconds"
            )
        self._tested_ms[receiver.name] = now_ms

    async def _show(self, call: StatementCall, _: st.ShowReceivers) -> ResultSet:
        state, user = self._node.meta.state, call.session.user
        rows = list(map(_row, state.receivers.visible_to(state.auth, user).all()))
        if user != state.auth.administrator:
            rows = [(name, None, None, None, None) for name, *_ in rows]
        return rows_result("Receiver Address State Error Options", rows)
