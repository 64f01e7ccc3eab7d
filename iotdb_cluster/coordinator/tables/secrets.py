"""Executes the statements about secrets. A secret exists only in the result of CREATE SECRET; the log gets its hash."""

from __future__ import annotations

from collections.abc import Awaitable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from msgspec import structs

from iotdb_cluster.auth.passwords import SALT_BYTES, has_password
from iotdb_cluster.cluster.replicas import NodeContext, PeerLinks
from iotdb_cluster.cluster.transport import Deadline, messages
from iotdb_cluster.common.errors import UnhandledStatement
from iotdb_cluster.common.login_gaps import LoginGap
from iotdb_cluster.common.precision import PER_MS
from iotdb_cluster.common.secrets import fingerprint_of, generate_secret, hash_secret
from iotdb_cluster.coordinator.access.accounts import AccountStatements
from iotdb_cluster.coordinator.access.login_history import PASSWORD, LoginHistory
from iotdb_cluster.coordinator.access.screen_links import revoke_links_after_reset
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.results import rows_result
from iotdb_cluster.coordinator.tables.statement_handlers import AuditDetails, StatementHandlers
from iotdb_cluster.meta import commands
from iotdb_cluster.rpc.handler import Completion, ResultSet
from iotdb_cluster.runtime.turns import paced, paced_batches
from iotdb_cluster.tables import secret_statements as st
from iotdb_cluster.tables.information_schema import Row

LISTED_PER_CALL = 500  # users whose last logins a node reports at once
LAST_LOGINS_MS = 1_000  # how long a listing waits for another node
_LISTING = "User Kind Name Fingerprint Created:TIMESTAMP LastLogin:TIMESTAMP"


def _describe(_: StatementCall, statement: st.AccountChange) -> AuditDetails:
    fields = structs.asdict(statement)
    del fields["users"]
    return AuditDetails(fields=fields, users=statement.users)


@dataclass(eq=False, repr=False)
class SecretStatements:
    """Executes the statements about secrets."""

    _node: NodeContext
    _accounts: AccountStatements
    _history: LoginHistory
    _links: PeerLinks

    def __post_init__(self) -> None:
        self._node.calls.serve(messages.LAST_LOGINS, self._serve_last_logins)
        self._node.calls.serve(messages.LOGIN_COVERAGE, self._serve_coverage)

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.AccountChange, self._change, _describe)
        handlers.add(st.ShowSecrets, self._show)

    async def _change(self, call: StatementCall, statement: st.AccountChange) -> ResultSet | Completion | None:
        world = self._node.world

        def propose(command: commands.Command) -> Awaitable[None]:
            call.session.require_open()
            return self._accounts.propose(command, self._node.write_deadline())

        match statement:
            case st.CreateUsers(users, role):
                accounts = [(user, world.random.randbytes(SALT_BYTES).hex()) async for user in paced(users)]
                await propose(commands.CreateUsers(accounts, role))
            case st.CreateSecret(users, name):
                secrets = [(user, generate_secret(world.random)) async for user in paced(users)]
                hashes = [(user, hash_secret(secret)) for user, secret in secrets]
                await propose(commands.CreateSecrets(name, hashes, world.clock.wall_ms()))
                return rows_result("User Secret", secrets)
            case st.DropSecret(users, name, if_exists):
                await propose(commands.DropSecrets(name, list(users), if_exists))
            case st.DropPassword(users):
                await propose(commands.DropPasswords(list(users)))
                return await revoke_links_after_reset(self._node, call.session, users)
            case _:
                raise UnhandledStatement(type(statement).__name__)
        return None

    async def _show(self, _: StatementCall, statement: st.ShowSecrets) -> ResultSet:
        node = self._node
        users = statement.users or node.meta.state.auth.users()
        reachable = node.registered
        rows: list[Row] = []
        async for batch in paced_batches(users, LISTED_PER_CALL):
            deadline = node.patient_deadline(LAST_LOGINS_MS)
            responses = await node.calls.collect_responses(reachable, messages.LAST_LOGINS, batch, deadline)
            reachable = list(responses)
            for user, *by_node in zip(batch, *responses.values(), strict=True):
                rows += self._rows_of(user, by_node)
        result = await node.world.workers.run(rows_result, _LISTING, rows)
        # Forgotten logins matter only where the listing suggests that a credential was never used.
        unused_since = min((created or 0 for *_, created, last_login in rows if last_login is None), default=None)
        warnings = [
            gap.warning
            for gap in await self._gaps(reachable)
            if gap.silent_node or (unused_since is not None and unused_since < gap.until_ms * self._per_ms)
        ]
        result.header = replace(result.header, warnings=tuple(warnings))
        return result

    @property
    def _per_ms(self) -> int:
        return PER_MS[self._node.settings.timestamp_precision]

    async def _gaps(self, responded: Collection[int]) -> list[LoginGap]:
        """Return why the last logins that these nodes have reported may be incomplete."""
        node = self._node
        coverages = await node.poll(responded, messages.LOGIN_COVERAGE, LAST_LOGINS_MS)
        now_ms = node.world.clock.wall_ms()
        gaps = []
        for member in node.registered:
            if member not in coverages:
                # A login needs the meta group's leader, so a node that no other has heard from has accepted none.
                unheard_ms = min((each.unheard_ms.get(member, 0) for each in coverages.values()), default=0)
                gaps.append(LoginGap(now_ms - int(max(0, unheard_ms - self._links.cut_ms)), member))
        if forgotten_until_ms := max((each.forgotten_until_ms for each in coverages.values()), default=0):
            gaps.append(LoginGap(forgotten_until_ms))
        return gaps

    def _rows_of(self, user: str, logins_by_node: Sequence[Mapping[str, int]]) -> Iterator[Row]:
        auth = self._node.meta.state.auth
        per_ms = self._per_ms

        def last_login(hashed: str) -> int | None:
            return max((logins[hashed] * per_ms for logins in logins_by_node if hashed in logins), default=None)

        if has_password(auth.password_of(user) or ""):
            yield user, "password", None, None, None, last_login(PASSWORD)
        for name, hashed, created_ms in auth.secrets_of(user):
            yield user, "secret", name, fingerprint_of(hashed), created_ms * per_ms, last_login(hashed)

    async def _serve_last_logins(self, users: list[str], _: Deadline) -> list[dict[str, int]]:
        await self._history.is_loaded.wait()
        return [dict(self._history.last_logins_ms(user)) for user in users]

    async def _serve_coverage(self, _: None, __: Deadline) -> messages.LoginCoverage:
        await self._history.is_loaded.wait()
        unheard_ms = {peer: int(self._links.unheard_ms(peer)) for peer in self._links.peers()}
        return messages.LoginCoverage(self._history.forgotten_until_ms, unheard_ms)
