"""Executes the statements about screens. A token exists only in the result of SHARE SCREEN; the log gets its hash."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec import structs

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError, Status, UnhandledStatement
from iotdb_cluster.common.precision import from_ms
from iotdb_cluster.common.screens import Screen, generate_token
from iotdb_cluster.common.secrets import hash_secret
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.coordinator.access.grant_warnings import completion_with
from iotdb_cluster.coordinator.access.screen_links import revoke_link
from iotdb_cluster.coordinator.read.queries import StatementCall
from iotdb_cluster.coordinator.tables.access import TableAccess
from iotdb_cluster.coordinator.tables.chart_sources import unreadable_source
from iotdb_cluster.coordinator.tables.results import rows_result
from iotdb_cluster.coordinator.tables.statement_handlers import StatementHandlers
from iotdb_cluster.meta import commands
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.rpc.handler import Completion, ResultSet, Session
from iotdb_cluster.tables import screen_statements as st
from iotdb_cluster.tables.charts.definition import parse_chart
from iotdb_cluster.tables.errors import semantic_error

LINK_PREFIX = "/console/#screen?token="  # follows the address of any node's web port


def _link_state(screen: Screen) -> str:
    if not screen.token_hash:
        return "NOT SHARED"
    return "PAUSED" if screen.is_paused else "SHARED"


@dataclass(eq=False, repr=False)
class ScreenStatements:
    """Executes the statements about screens."""

    _node: NodeContext

    def add_handlers(self, handlers: StatementHandlers) -> None:
        handlers.add(st.ScreenChange, self._change)
        handlers.add(st.ResumeScreens, self._resume_all)
        handlers.add(st.ShowScreens, self._show)

    async def _change(self, call: StatementCall, statement: st.ScreenChange) -> ResultSet | Completion | None:
        screen = (*self._owner(call.session.user if statement.user is None else statement.user), statement.name)
        match statement:
            case st.CreateScreen():
                await self._check_new_charts(screen[0], statement)
                command = commands.CreateScreen(*screen, statement.charts, statement.replace, statement.if_not_exists)
                await self._propose(command)
                return self._missing_table_warning(call.session, statement.charts)
            case st.DropScreen():
                await self._propose(commands.DropScreen(*screen, statement.if_exists))
            case st.UnshareScreen():
                await self._propose(commands.SetScreenToken(*screen, "", 0))
            case st.ShareScreen():
                return await self._share(call.session, Screen(*screen, ()))
            case st.ResumeScreen():
                return await self._resume(call.session, [await self._shared_screen(screen[0], statement.name)])
            case _:
                raise UnhandledStatement(type(statement).__name__)
        return None

    async def _share(self, session: Session, screen: Screen) -> ResultSet:
        world = self._node.world
        self._require_password(session)
        token = generate_token(world.random)
        screen = structs.replace(screen, token_hash=hash_secret(token), shared_ms=world.clock.wall_ms())
        await self._propose(
            commands.SetScreenToken(screen.user, screen.account, screen.name, screen.token_hash, screen.shared_ms)
        )
        try:
            self._require_password(session)
        except CallerError:  # a reset of the password has overtaken this link, and may have missed it
            await revoke_link(self._node, screen)
            raise
        return rows_result("Link", [(LINK_PREFIX + token,)])

    async def _shared_screen(self, user: str, name: str) -> Screen:
        await self._node.meta.barrier(self._node.write_deadline())
        for screen in self._node.meta.state.screens.all():
            if (screen.user, screen.name) == (user, name):
                if not screen.token_hash:
                    raise semantic_error(f"the screen '{name}' has no link: SHARE SCREEN returns a new one")
                return screen
        raise semantic_error(f"the screen '{name}' does not exist: see SHOW SCREENS")

    async def _resume_all(self, call: StatementCall, _: st.ResumeScreens) -> Completion:
        await self._node.meta.barrier(self._node.write_deadline())
        return await self._resume(call.session, self._screens_of(call.session))

    async def _resume(self, session: Session, screens: Sequence[Screen]) -> Completion:
        # Only a cluster with the feature `paused_screens` has paused links.
        if token_hashes := [screen.token_hash for screen in screens if screen.is_paused]:
            self._require_password(session)
            await self._propose(commands.ResumeScreens(token_hashes))
        return Completion(f"Resumed {count_of(len(token_hashes), 'links')}.")

    def _screens_of(self, session: Session) -> list[Screen]:
        """Return the screens that a session may list and change."""
        state = self._node.meta.state
        return [screen for screen in state.screens.all() if session.user in (state.auth.administrator, screen.user)]

    def _owner(self, user: str) -> tuple[str, str]:
        """Return the `user` and `account` of a user's screens."""
        auth = self._node.meta.state.auth
        if (account := account_of(auth, user)) is None:
            raise semantic_error(f"user {user} does not exist: see LIST USER")
        return "" if user == auth.administrator else user, account

    async def _check_new_charts(self, user: str, statement: st.CreateScreen) -> None:
        """Refuse a chart that the owner cannot read. One that the screen has already does not block other changes."""
        await self._node.meta.barrier(self._node.write_deadline())
        screens = self._node.meta.state.screens.all()
        old = next((screen for screen in screens if (screen.user, screen.name) == (user, statement.name)), None)
        if not user or (old is not None and not statement.replace):  # the administrator reads everything
            return
        for text in statement.charts:
            is_new = old is None or text not in old.charts
            if is_new and (source := unreadable_source(self._node, user, parse_chart(text))) is not None:
                raise semantic_error(
                    f"the chart would stay empty, because the screen's owner {user} cannot read {source}: "
                    "correct the chart, or give the owner a grant first"
                )

    def _missing_table_warning(self, session: Session, charts: Sequence[str]) -> Completion | None:
        """Warn of a charted table that the session cannot see. That is no error, because a write may yet create it."""
        access = TableAccess(self._node, session)
        for name in sorted({chart.table for chart in map(parse_chart, charts) if chart.table is not None}):
            if access.spelled_table(name) is None:
                text = f"the table '{name}' does not exist or is not granted, so its chart will fail: see SHOW TABLES."
                return completion_with(WarningText(text))
        return None

    def _require_password(self, session: Session) -> None:
        """Refuse a session with a secret or an earlier password. If that was stolen, a link would outlast it."""
        auth = self._node.meta.state.auth
        knows_password = session.credential.knows_password(auth.password_of(session.user) or "")
        if not knows_password and session.user != auth.administrator:
            text = "Only a session that has logged in with the current password can share or resume a screen"
            raise CallerError(Status.NO_PERMISSION, f"{text}: log in with it, or ask the administrator")

    async def _propose(self, command: commands.ScreenCommand) -> None:
        deadline = self._node.write_deadline()
        await self._node.meta.propose(command, deadline)
        await self._node.meta.settle(deadline)

    async def _show(self, call: StatementCall, _: st.ShowScreens) -> ResultSet:
        administrator = self._node.meta.state.auth.administrator
        precision = self._node.settings.timestamp_precision
        rows = [
            (
                screen.name,
                screen.user or administrator,
                json.dumps(screen.charts),
                from_ms(screen.shared_ms, precision) if screen.token_hash else None,
                _link_state(screen),
            )
            for screen in self._screens_of(call.session)
        ]
        return rows_result("Screen Owner Charts Shared:TIMESTAMP State", rows)
