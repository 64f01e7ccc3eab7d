"""Passes the requests of the nodetool port and of the console to the handlers of their commands."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from iotdb_cluster.auth.passwords import DEFAULT_PASSWORD
from iotdb_cluster.backup.repository.stores import redact_location
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import NodePeers
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.errors import CallerError, Status, check
from iotdb_cluster.common.findings import LocatedFinding
from iotdb_cluster.coordinator.assembly import Coordinator
from iotdb_cluster.operations.admin_port import AdminPort, Arguments, Sender
from iotdb_cluster.operations.findings import CHECKUP_REQUESTS, findings_of
from iotdb_cluster.rpc.handler import Session

# Every user of the machine may send these. They change nothing, read no rows and open no path that the sender names.
PUBLIC_REQUESTS = (
    nodetool.GetBusiestDevices,
    nodetool.GetGroups,
    nodetool.GetHeader,
    nodetool.GetHealth,
    nodetool.GetHostedGroups,
    nodetool.GetLoad,
    nodetool.GetMigration,
    nodetool.GetPartitions,
    nodetool.GetPlacement,
    nodetool.GetRing,
    nodetool.GetSnapshotTransfers,
    nodetool.GetStatus,
    nodetool.RunCheckup,
)
AUDITED_REQUESTS = (
    nodetool.AbortRestore,
    nodetool.Backup,
    nodetool.CancelJob,
    nodetool.EndSchedule,
    nodetool.EraseExpired,
    nodetool.ForceGroup,
    nodetool.ForceMeta,
    nodetool.PauseChange,
    nodetool.Prune,
    nodetool.Rebalance,
    nodetool.RemoveNode,
    nodetool.Restore,
    nodetool.ResumeChange,
    nodetool.ResumeSchedule,
    nodetool.SetReplication,
    nodetool.SetSchedule,
)
CONSOLE_COMMANDS = frozenset(
    ("checkup", "clients", "groups", "host", "hottest", "load", "migration", "placement", "snapshots", "status")
)
PRIVILEGE_TIMEOUT_MS = 1_000


class Dispatcher:
    """Serves `health` and the given commands on the nodetool port, and some read-only ones for the console."""

    def __init__(
        self,
        node: NodeContext,
        peers: NodePeers,
        coordinator: Coordinator,
        port: AdminPort,
        serving: Callable[[], bool],
        commands: Iterable[nodetool.Command],
    ) -> None:
        self._node = node
        self._peers = peers
        self._coordinator = coordinator
        self._port = port
        self._serving = serving
        self._handlers = dict([*commands, nodetool.GetHealth.served_by(self._health)])
        self._kinds = {kind.command(): kind for kind in self._handlers}
        port.handler = self._handle

    async def _handle(self, arguments: Arguments, sender: Sender) -> nodetool.Response:
        """Execute a request of the nodetool port and return its response. Raises CallerError."""
        command = arguments.get("command")
        kind = self._kinds.get(str(command))
        if kind is None:
            raise CallerError(Status.UNSUPPORTED_OPERATION, f"unknown command {command!r}")
        request = msgspec.convert(arguments, kind)
        if not self._can_serve(request):
            return self._forming()
        user = (
            "nodetool" if sender.is_own_user or kind in PUBLIC_REQUESTS else await self._log_in(sender, kind.command())
        )
        work = self._handlers[kind](request)
        if kind not in AUDITED_REQUESTS or getattr(request, "dry_run", False):
            return await work
        details = {name: redact_location(str(value)) for name, value in arguments.items() if name != "command"}
        return await self._coordinator.audit.run_operation(user, "this machine", kind.command(), details, work)

    async def _log_in(self, sender: Sender, command: str) -> str:
        """Return the administrator's name if the sender has that password. Otherwise raise CallerError."""
        user, password = sender.login or ("", "")
        # Every user of this machine knows the default password.
        if user == self._node.meta.state.auth.administrator and password != DEFAULT_PASSWORD:
            await self._coordinator.logins.check(user, password, sender.address)
            return user
        reason = (
            f"{command} needs the node's own user or root: run it as one of them, or give the administrator's name and "
            "password (-u, -pw), which must not be the default one"
        )
        self._coordinator.audit.log_nodetool_denial(user, sender.address, command, reason)
        raise CallerError(Status.NO_PERMISSION, reason)

    def _can_serve(self, request: nodetool.Request[Any]) -> bool:
        # force-meta reads the log itself
        return self._node.meta.state.bootstrapped or isinstance(request, nodetool.GetHealth | nodetool.ForceMeta)

    def _forming(self) -> nodetool.Forming:
        """Return the response of a node without a meta state, with any failed lookups and wrong nodes."""
        reasons = [
            f"node {node}: {problem.what}"
            for node in sorted(self._node.addresses.keys() - {self._node.id})
            if (problem := self._peers.problem(node)) is not None
        ]
        return nodetool.Forming(waits_for=f"a quorum ({'; '.join(reasons)})") if reasons else nodetool.Forming()

    async def _health(self, _: nodetool.GetHealth) -> nodetool.Health:
        record = self._node.meta.state.node(self._node.id)
        return self._port.health(self._serving(), self._node.id, "" if record is None else str(record.state))

    async def overview(self, session: Session, requests: Sequence[nodetool.Request[Any]]) -> list[nodetool.Response]:
        """Return the response to each of the console's requests, or its `Failure`.

        Raises 602 unless the user may maintain the cluster.
        """
        commands = [request.command() for request in requests]
        check(CONSOLE_COMMANDS.issuperset(commands), "the console is read-only, but it requested %s", commands)
        deadline = self._node.patient_deadline(PRIVILEGE_TIMEOUT_MS)
        await self._coordinator.privileges.require(session, "SHOW_NODES", deadline=deadline)
        return await asyncio.gather(*map(self._run_for_console, requests))

    async def findings(self) -> list[LocatedFinding]:
        """Return the findings that `iotdb doctor` would print. Raises CallerError."""
        return findings_of(await asyncio.gather(*map(self._run_for_console, CHECKUP_REQUESTS)))

    async def _run_for_console(self, request: nodetool.Request[Any]) -> nodetool.Response:
        if not self._can_serve(request):
            return self._forming()
        try:
            return await self._handlers[type(request)](request)
        except CallerError as error:
            return nodetool.Failure(error.message)
