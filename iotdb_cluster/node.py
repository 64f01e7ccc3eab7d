"""Assembles a node from `cluster`, `coordinator` and `operations`, and starts and stops it.

A node starts in this order: lock, identity and durable log, peer ports, bootstrap or join (only the first time), the
meta group, the check with its peers, the data groups that have a replica on this node, and the client port.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any

from iotdb_cluster.cluster.config import LoadedSettings, NodeMemory, Settings, seed_addresses
from iotdb_cluster.cluster.log import DurableLog, Identity, StartHistory, advising_on_lost_files, outdated_advice
from iotdb_cluster.cluster.log.reserved_space import release_reserved_space, reserve_space
from iotdb_cluster.cluster.maintenance import Maintenance
from iotdb_cluster.cluster.membership import Membership
from iotdb_cluster.cluster.membership.bootstrap import (
    NodeOutdated,
    NodeRejected,
    SettingsMismatch,
    check_stored_settings,
)
from iotdb_cluster.cluster.membership.join import JoinRecord, enter_cluster
from iotdb_cluster.cluster.membership.known_nodes import KnownNodes
from iotdb_cluster.cluster.membership.own_disk import OwnDisk, open_own_disk
from iotdb_cluster.cluster.membership.peer_verifier import PeerVerifier
from iotdb_cluster.cluster.membership.reconfiguration import is_leaving
from iotdb_cluster.cluster.membership.registration import describe_node
from iotdb_cluster.cluster.membership.rollback_guard import RollbackGuard, Witness
from iotdb_cluster.cluster.membership.upgrade_guard import UpgradeGuard
from iotdb_cluster.cluster.multiraft import Channel, PeerOutbox, RaftDriver, RaftGroup
from iotdb_cluster.cluster.multiraft.outbox import read_progress
from iotdb_cluster.cluster.replicas import (
    ClusterClock,
    CopyFailures,
    CopySpace,
    MetaAccess,
    MetaMachine,
    NodeContext,
    Replicas,
)
from iotdb_cluster.cluster.replicas.data_replica import Machines
from iotdb_cluster.cluster.replicas.lifecycle import TICKS_PER_HEARTBEAT
from iotdb_cluster.cluster.slot_moves import SlotMoveServices
from iotdb_cluster.cluster.transport import Calls, Deadline, Leaders, NodePeers, Proposals, RequestIds, messages
from iotdb_cluster.cluster.transport.peers import PeerPorts, security_of
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.limits import INLINE_TURN_MS
from iotdb_cluster.common.positions import LogPosition
from iotdb_cluster.coordinator.assembly import Coordinator
from iotdb_cluster.dialects import CURRENT_DIALECT
from iotdb_cluster.meta import META_GROUP, MetaState
from iotdb_cluster.operations.admin_port import AdminPort
from iotdb_cluster.operations.assembly import Operations
from iotdb_cluster.operations.metrics import Metric, not_serving_metrics
from iotdb_cluster.raft import EntriesLost
from iotdb_cluster.rpc.clients.service import ClientService
from iotdb_cluster.rpc.handler import Session
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from iotdb_cluster.runtime.maintenance import MaintenanceRunner
from iotdb_cluster.runtime.node_tasks import FatalTask, NodeTasks, stops_node
from iotdb_cluster.runtime.tasks import Tasks, cancel_and_wait
from iotdb_cluster.runtime.turns import TurnGate
from iotdb_cluster.runtime.world import World, make_durable_directories
from iotdb_cluster.sql import warm_up


class ClusterNode:
    """A running member of the cluster. `run` returns after `request_stop`, or raises the failure that stopped it.

    `context` and the components are available once `built` is true.
    """

    context: NodeContext
    maintenance: Maintenance
    slot_moves: SlotMoveServices
    coordinator: Coordinator
    membership: Membership

    def __init__(
        self,
        world: World,
        settings: Settings,
        facts: nodetool.ProcessFacts | None = None,
        read_configuration: Callable[[], LoadedSettings] | None = None,
        usage: Callable[[], Mapping[str, float]] = dict,
        machine: Callable[[], Mapping[str, float]] = dict,
    ) -> None:
        """Create a node that is not running yet. `facts` about the process are included in its health report.

        `usage()` returns the resource usage of the process, and `machine()` the machine's resources, by name.

        `read_configuration` reads the property files again, on a worker; without it there is nothing to reload.
        """
        self._facts = facts or nodetool.ProcessFacts()
        self._resource_probes = usage, machine
        self._clock = ClusterClock(world.clock)
        self._world = replace(world, clock=self._clock)
        self._settings = replace(settings)  # a copy, which LOAD CONFIGURATION changes
        self.memory = NodeMemory(self._settings, world.usable_bytes)
        self._read_configuration = read_configuration or (lambda: LoadedSettings(settings, ()))
        self._stop: asyncio.Future[None] | None = None
        self._known_nodes = KnownNodes()
        self._history: StartHistory | None = None  # set once this start is recorded
        self._logged_state = MetaState()  # the meta state at the end of the log, as of the start
        self.tasks = NodeTasks(self._clock, world.random, self._fault, self._is_fatal)
        self._exit_stack = AsyncExitStack()  # stops what was started, in reverse order
        self._is_stop_requested = False
        self.built = False
        self.serving = False

    def metrics(self) -> list[Metric]:
        """Return the node's Prometheus metrics. Must be called on the node's event loop."""
        return self._operations.metrics.collect() if self.serving else not_serving_metrics()

    @property
    def clients(self) -> ClientService | None:
        """The service that handles client calls, or None while the node is not serving."""
        return self.coordinator.port.service if self.serving else None

    @property
    def settings(self) -> Settings:
        """The current settings, which LOAD CONFIGURATION changes in place."""
        return self._settings

    def patience_ms(self, timeout_ms: float) -> float:
        """Extend a short timeout by the time that a few round trips to other nodes take. Any thread may call this."""
        return self.context.calls.patience_ms(timeout_ms) if self.serving else timeout_ms

    async def unready_reason(self) -> str:
        """Return why reads and writes would fail now, or an empty string."""
        return await self._operations.readiness.unready_reason() if self.serving else "the node is starting or stopping"

    async def catch_up_reason(self) -> str:
        """Return why a rolling restart must wait for this node, or an empty string."""
        return await self.unready_reason() or await self._operations.readiness.catch_up_reason()

    async def overview(self, session: Session, requests: Sequence[nodetool.Request[Any]]) -> list[nodetool.Response]:
        """Run read-only nodetool commands for the console. Raises 602 unless the user may maintain the cluster."""
        return await self._operations.dispatcher.overview(session, requests)

    def may_maintain(self, session: Session) -> bool:
        """Return whether this node's replica of the privileges permits `overview`."""
        return self.context.meta.state.auth.permits(session.user, "SHOW_NODES")

    def leading(self) -> list[tuple[int, int]]:
        """Return the id and term of each Raft group that this node leads."""
        return [(group.id, group.raw.term) for group in self.replicas() if group.leads]

    def replicas(self) -> list[RaftGroup]:
        """Return the Raft replicas that run on this node."""
        return list(self.context.driver.groups.values()) if self.built else []

    def log_exposure(self, open_directories: list[str]) -> None:
        """Report insecure settings, and the directories that other users can access. Call this once it is serving."""
        self._operations.exposure.open_directories = open_directories
        self.tasks.keep_running("security warnings", self._operations.exposure.log)

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def request_stop(self) -> None:
        """Make `run` shut the node down cleanly and return."""
        if self._stop is not None and not self._stop.done():
            self._is_stop_requested = True
            self._stop.set_result(None)

    def _is_fatal(self, task: str, error: BaseException) -> bool:
        """Return whether a task's error stops the node. Any task can learn that the cluster rejects this node."""
        return isinstance(error, NodeRejected) or stops_node(task, error)

    def _fault(self, error: BaseException) -> None:
        """Stop the node because its own consensus or storage has failed. `run` raises the error."""
        if self._stop is not None and not self._stop.done():
            self._stop.set_exception(error)

    async def run(self, on_serving: Callable[[], None] = lambda: None) -> None:
        """Start the node and serve until it stops. Raises SystemFault, CorruptData, OSError or InvariantViolation."""
        self._stop = asyncio.get_running_loop().create_future()
        start = asyncio.get_running_loop().create_task(self._start(on_serving))
        try:
            await asyncio.wait([start, self._stop], return_when=asyncio.FIRST_COMPLETED)
            if start.done():
                start.result()
            await self._stop
        except NodeOutdated as error:
            self._record_refusal(error)
            raise
        except EntriesLost as error:
            node = self._identity.identifier
            refusal = NodeOutdated(
                f"the directories of node {node} are out of date: its log lacks entries that it has acknowledged "
                f"({error}). {outdated_advice(node)}"
            )
            self._record_refusal(refusal)
            raise refusal from None
        finally:
            self.serving = False
            start.cancel()
            await asyncio.wait([start])
            await self._exit_stack.aclose()

    def _record_refusal(self, refusal: NodeOutdated) -> None:
        if self._history is not None:
            self._history.record_refusal(str(refusal))

    async def _start(self, on_serving: Callable[[], None]) -> None:
        self._lock_directories()
        settings, world, addresses = self._settings, self._world, self._known_nodes.addresses
        disk = open_own_disk(world, settings, self._fault)
        self._exit_stack.callback(disk.log.abandon)
        identity = self._identity = disk.identity
        machine = MetaMachine(world.files, f"{settings.system_path}/meta", self._meta_applied)
        if identity.identifier:  # before the ports open, so that no peer is told that this node has no cluster
            with advising_on_lost_files(identity.identifier):
                self._logged_state = await machine.state_at_end_of(disk.log.view(identity.identifier))
        verifier = self._verifier = PeerVerifier(settings, identity, self._known_nodes, self._logged_state)
        security = security_of(settings)
        peers = self._peers = NodePeers(
            world, verifier.greeting(), addresses.get, settings.connection_timeout_ms, security, verifier
        )
        self._exit_stack.push_async_callback(peers.close)
        calls = Calls(0, peers, world.workers)
        calls.serve(messages.NODE_INFO, self._describe)
        self._witness = Witness(world, settings.system_path, calls)
        self._known_nodes.incarnations.update(
            {node: seen.incarnation for node, seen in self._witness.positions.items()}
        )
        on_violation = partial(self.tasks.record_failure, "requests of other nodes")
        ports = self._ports = PeerPorts(
            world, calls, self.receive_raft, self._admit, on_violation, security, verifier.is_member
        )
        self._exit_stack.push_async_callback(ports.close)
        await ports.start(settings.address.host, settings.address)
        admin = self._admin = AdminPort(world, settings, self._facts, partial(self.tasks.record_failure, "nodetool"))
        if (opened := await admin.open()) is not None:
            self._exit_stack.push_async_callback(opened.close)
        startup = await enter_cluster(world, settings, identity, peers, admin.wait_for)
        addresses.update(startup.addresses)
        self._known_nodes.incarnations.update(startup.incarnations)
        if startup.joined is not None:
            self._known_nodes.learn_cluster_id(startup.joined.cluster_id)
        identity = self._identity = verifier.identity = startup.identity
        peers.identify(verifier.greeting())
        calls.node = identity.identifier
        addresses.setdefault(identity.identifier, settings.address)
        if len(addresses) == 1:  # no peer address is known: use the seed list until the meta state is loaded
            addresses.update({**seed_addresses(settings), identity.identifier: settings.address})
        self._known_nodes.recall(identity.identifier, self._logged_state, startup.joined is not None)
        self._guard_against_rollback(disk)
        await self._build(identity, disk.log, machine, calls, startup.joined)
        await self._warm_up()
        self._exit_stack.push_async_callback(ports.close)
        await self.coordinator.port.open(identity.start_number)
        self.serving = True
        on_serving()

    async def _warm_up(self) -> None:
        """Load the parsers and the query engine that the first statements are likely to need."""
        workers = self._world.workers
        await workers.run(warm_up)  # otherwise the first statement would block the loop
        if not workers.has_threads:
            return
        state = self._latest_meta_state()
        if state.databases():
            await workers.run(warm_up, CURRENT_DIALECT)
        if next(state.tables.all_tables(), None) is not None:
            await self.coordinator.table_queries.warm_up()

    def _latest_meta_state(self) -> MetaState:
        """Return the applied meta state, or the one at the end of the log until that log has been applied again."""
        if self.built and self.context.meta.state.applied >= self._logged_state.applied:
            return self.context.meta.state
        return self._logged_state

    def _guard_against_rollback(self, disk: OwnDisk) -> None:
        """Record this start, and keep the node from contacting any peer that has not checked it."""
        identity, history, log = self._identity, disk.history, disk.log
        token = self._world.random.getrandbits(63)
        start = history.record_start(identity, token, log.sequence, accepts_loss=self._settings.accepts_log_loss)
        self._history = history
        self._peers.gate = self._rollback_guard = RollbackGuard(
            identity.identifier, start, history, log, self._peers, self.tasks
        )

        def record_stop() -> None:
            if self._is_stop_requested:  # after a failure, the disk may not be writable
                self._witness.close()
                history.record_stop(log.sequence)

        self._exit_stack.callback(record_stop)

    def _lock_directories(self) -> None:
        files = self._world.files
        release_reserved_space(files, self._settings.wal_path, self._settings.start_reserve_bytes)
        for path in (self._settings.system_path, self._settings.wal_path, *self._settings.data_paths):
            make_durable_directories(files, path)
        try:
            lock = files.lock(f"{self._settings.system_path}/lock")
            self._exit_stack.callback(lock.close)
        except BlockingIOError:
            raise BlockingIOError(f"{self._settings.system_path} is in use by another process") from None

    # --- assembly -----------------------------------------------------------------------------------------------------

    async def _build(
        self, identity: Identity, log: DurableLog, machine: MetaMachine, calls: Calls, joined: JoinRecord | None
    ) -> None:
        node = self.context = await self._open_context(identity, log, calls, machine, joined)
        node.tasks.keep_running(FatalTask.POSITIONS, self._witness.run)
        guard = UpgradeGuard(node, self._peers)
        await guard.check(self._logged_state)  # before any data is opened
        await self._rollback_guard.ask_all(node.addresses)
        maintenance = self.maintenance = Maintenance(
            node, machine, self._replicas, lambda group_id, replica: is_leaving(machine.state, group_id, replica)
        )
        slot_moves = self.slot_moves = SlotMoveServices(node, maintenance)
        moves, peers = slot_moves.moves.cluster_progress, self._peers
        self.coordinator = Coordinator(node, maintenance, self._read_configuration, self._reconfigured)
        create_driver = self.coordinator.create_driver
        membership = self.membership = Membership(
            node, identity, peers, machine, self._replicas, moves, self._known_nodes, guard, create_driver
        )
        self._operations = Operations(
            node,
            maintenance,
            slot_moves,
            self.coordinator,
            membership,
            self._facts,
            lambda: self.serving,
            self._admin,
            self._peers,
            *self._resource_probes,
        )
        self.built = True
        maintenance.memory_pressure.reconfigure()
        node.driver.start()
        self._meta_changed()
        node.runner.start(node.tasks)
        for part in (maintenance, slot_moves, membership, self.coordinator, self._operations):
            for name, loop in part.loops.items():
                node.tasks.keep_running(name, loop)
        node.tasks.keep_running("start announcements", partial(self._rollback_guard.run, node.addresses.keys))
        node.tasks.keep_running("idle connections", partial(peers.sweep_forever, node.addresses.values))

    async def _open_context(
        self, identity: Identity, log: DurableLog, calls: Calls, machine: MetaMachine, joined: JoinRecord | None
    ) -> NodeContext:
        """Start the log's writer, open this node's meta replica, and return the context that all components share."""
        world, settings, known_nodes = self._world, self._settings, self._known_nodes
        self._exit_stack.push_async_callback(self._end_tasks, log, Tasks(self._fault).start(log.run(), FatalTask.LOG))
        await world.workers.run(reserve_space, world.files, settings.wal_path, settings.start_reserve_bytes)
        outbox = PeerOutbox(
            identity.identifier, identity.incarnation, self._peers.send_raft, self._rollback_guard.progress
        )
        tick_ms = settings.heartbeat_interval_ms / TICKS_PER_HEARTBEAT
        driver = RaftDriver(world, log, outbox, identity.identifier, tick_ms, self._fault)
        self._peers.on_node_down = driver.on_node_down

        def members(group_id: int) -> list[int]:
            if group_id == META_GROUP:
                return sorted(known_nodes.addresses)
            record = machine.state.group(group_id)
            return [] if record is None else list(record.nodes)

        async def probe(node: int, timeout_ms: float) -> None:
            await calls.call(node, messages.IS_MEMBER, messages.IsMember(0), Deadline(world, timeout_ms))

        driver.paired_reads.is_enabled = lambda: machine.state.features.paired_reads
        calls.features_of = lambda node: machine.state.features_of(node)
        calls.runs_older_release = lambda node: machine.state.runs_older_release(node)
        leaders = Leaders(world, driver.leader_node, members, probe, calls.patience_ms)
        machines = Machines()
        self._replicas = Replicas(
            world,
            settings,
            log,
            driver,
            machines,
            known_nodes.incarnations,
            self._wake_reconcilers,
            leaders.on_leader_change,
            partial(self.tasks.start, name=FatalTask.REPLICAS),
            identity.promise_ms,
        )
        origin = () if joined is None else (joined.initial_members, joined.generation, joined.elected)
        with advising_on_lost_files(identity.identifier):
            group = await self._replicas.open_meta(identity.identifier, machine, *origin)
        self._exit_stack.callback(driver.stop)
        requests = RequestIds(identity.identifier, identity.start_number)
        return NodeContext(
            world=world,
            clock=self._clock,
            settings=settings,
            memory=self.memory,
            log=log,
            driver=driver,
            machines=machines,
            meta=MetaAccess(driver, group, machine, calls, leaders, requests),
            calls=calls,
            leaders=leaders,
            requests=requests,
            proposals=Proposals(calls, leaders, requests, world.random),
            tasks=self.tasks,
            runner=MaintenanceRunner(world.clock, driver.idle),
            addresses=known_nodes.addresses,
            fault=self._fault,
            exit_stack=self._exit_stack,
            copy_space=CopySpace(identity.identifier, world.files, settings),
            copy_failures=CopyFailures(world),
            inline_turns=TurnGate(world.clock.monotonic_ms, INLINE_TURN_MS),
        )

    async def _end_tasks(self, log: DurableLog, writer: asyncio.Task[None]) -> None:
        """Cancel the background tasks, close the log that they may be waiting for, and then wait for them to end."""
        self.tasks.cancel()
        await log.close()
        await cancel_and_wait(writer)
        await self.tasks.close()  # they may wait for their workers

    # --- changes of meta's state --------------------------------------------------------------------------------------

    def _meta_applied(self) -> None:
        # Not deferred: no request may see the grants of a new user while sessions of the old one are open.
        if self.built and self.coordinator.logins.refresh_accounts():
            self.coordinator.port.service.end_dropped_sessions()
        asyncio.get_running_loop().call_soon(self._meta_changed)

    def _meta_changed(self) -> None:
        """Update addresses, incarnations and replicas from the meta state, and wake the reconcilers."""
        if not self.built or not self.context.meta.state.bootstrapped:  # `_build` calls this again at its end
            return
        state = self.context.meta.state
        try:
            check_stored_settings(self._settings, state.settings)
        except SettingsMismatch as error:
            self._fault(error)
            return
        self._known_nodes.update_from(state)
        self._witness.forget_former_members(state)
        self._clock.since_advance_ms(state.grace)
        self.context.meta.notify_change()
        self._replicas.reconcile()
        self.membership.controller.wake()
        self.membership.reconcilers.wake()

    def _wake_reconcilers(self) -> None:
        if self.built:
            self.membership.reconcilers.wake()

    def _reconfigured(self) -> None:
        """Apply reloaded settings to the connections between nodes and to the memory budget."""
        self._peers.set_connect_timeout(self._settings.connection_timeout_ms)
        self._ports.demand_security()
        self.maintenance.memory_pressure.reconfigure()

    # --- peers --------------------------------------------------------------------------------------------------------

    def _admit(self, identity: PeerIdentity) -> bytes:
        """Verify a caller, and return this node's introduction. Check this start with a member that has come up."""
        introduction = self._verifier.admit(identity)
        is_unchecked = self.built and identity.node in self._known_nodes.addresses.keys() - self._rollback_guard.cleared
        if is_unchecked and self._verifier.is_member(identity):
            self._rollback_guard.check(identity.node, Channel.META)
        return introduction

    def receive_raft(self, identity: PeerIdentity, batch: memoryview) -> None:
        """Pass a batch of Raft messages to the replicas, unless the sender is not a member or is blocked."""
        if not self.built or not self._verifier.is_member(identity) or identity.node in self._peers.blocked:
            return
        if (progress := read_progress(batch)) is not None:
            incarnation = int.from_bytes(identity.incarnation, "big")
            self._witness.record(identity.node, LogPosition(incarnation, identity.start, *progress))
        try:
            self._replicas.receive(identity, batch)
        except EntriesLost as error:
            self.context.driver.stop()
            self._fault(error)

    async def _describe(self, _: None, __: Deadline) -> messages.NodeInfo:
        return describe_node(self._settings, self._identity, self._latest_meta_state(), self._witness.positions)
