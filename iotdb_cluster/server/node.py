"""Runs one node in the foreground until SIGTERM or SIGINT, for `iotdb node` and `iotdb add`."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

import iotdb_cluster
from iotdb_cluster.cluster.config import LoadedSettings, Settings
from iotdb_cluster.cluster.membership.bootstrap import NodeRejected, NodeRemoved, SettingsMismatch
from iotdb_cluster.common.errors import CallerError, CorruptData, SystemFault
from iotdb_cluster.common.nodetool import ProcessFacts
from iotdb_cluster.common.zone_rules import load_all_rules
from iotdb_cluster.node import ClusterNode
from iotdb_cluster.runtime.names import share_library_lookups
from iotdb_cluster.runtime.world import Network, real_world
from iotdb_cluster.server import signals
from iotdb_cluster.server.arguments import NodeArguments, read_settings
from iotdb_cluster.server.certificate_watch import CertificateWatch
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DATA_UNUSABLE, DONE, REFUSED, UNREACHABLE
from iotdb_cluster.server.homes import REMOVED_FILE
from iotdb_cluster.server.http.link_channel import HttpChannel
from iotdb_cluster.server.http.listener import start_influx, start_web
from iotdb_cluster.server.http.machine_routes import MachineRoutes
from iotdb_cluster.server.launch import run_in_home
from iotdb_cluster.server.local_zone import machine_zone
from iotdb_cluster.server.memory import machine_stats, process_usage, usable_bytes
from iotdb_cluster.server.messages.messenger import NetworkMessenger
from iotdb_cluster.server.open_files import DescriptorBudget
from iotdb_cluster.server.port_threads import PortThread
from iotdb_cluster.server.ports import HeldPorts
from iotdb_cluster.server.processes.inventory import ProcessInventory, StrandedData
from iotdb_cluster.server.processes.layout import own_ports, process_settings, shared_ports
from iotdb_cluster.server.processes.link import SupervisedNetwork, SupervisorLink
from iotdb_cluster.server.processes.protocol import Reload, Serving

logger = logging.getLogger("iotdb_cluster.node")

# Objects allocated in one turn of many groups live until the next, and the default of 700 would scan them repeatedly.
GC_THRESHOLDS = (50_000, 20, 20)
START_CHECK_S = 0.25


class ReloadRequests:
    """Runs one reload at a time. Requests that arrive meanwhile are combined into one more."""

    def __init__(self, node: ClusterNode) -> None:
        self._node = node
        self._requested = asyncio.Event()

    def request(self, reason: str) -> None:
        logger.info("reloading the configuration%s: %s", "" if self._node.built else " after the start", reason)
        self._requested.set()

    async def run(self) -> None:
        """Serve requests until cancelled."""
        while await self._requested.wait():
            if not self._node.built:
                await asyncio.sleep(START_CHECK_S)
                continue
            self._requested.clear()
            with suppress(CallerError):  # the reloader has logged it, and the node keeps its settings
                await self._node.coordinator.reloader.reload()


class _Configuration:
    """The settings of the machine, and those of this node. They differ only if a supervisor runs it."""

    def __init__(self, arguments: NodeArguments, loaded: LoadedSettings, link: SupervisorLink | None) -> None:
        self._arguments = arguments
        self.link = link
        self.machine = loaded.settings
        self.loaded = self._for_node(loaded)
        self.removed_file = Path(self.loaded.settings.system_path if link else arguments.home, REMOVED_FILE)

    def _for_node(self, loaded: LoadedSettings) -> LoadedSettings:
        return loaded if self.link is None else replace(loaded, settings=self.link.assignment.settings(loaded.settings))

    def read_again(self) -> LoadedSettings:
        """Read this node's settings from the property files again. Raises BadConfiguration or OSError."""
        return self._for_node(read_settings(self._arguments))

    def machine_routes(self) -> MachineRoutes | None:
        if self.link is None:
            return None
        machine, count = self.machine, self.link.assignment.count
        addresses = {
            number: (machine.web_listen_host, process_settings(machine, number, count).web_port)
            for number in range(1, count + 1)
        }
        return MachineRoutes(machine.web_port, addresses, ProcessInventory(machine).is_removed)


def main(arguments: NodeArguments, loaded: LoadedSettings) -> int:
    """Run a node until it stops, and return its exit code."""
    link = SupervisorLink.from_environment()
    configuration = _Configuration(arguments, loaded, link)
    process = 0 if link is None else link.assignment.number
    return run_in_home(arguments, configuration.loaded, lambda: _run(configuration), process)


def _run(configuration: _Configuration) -> int:
    sys.setswitchinterval(0.001)
    gc.set_threshold(*GC_THRESHOLDS)
    load_all_rules()
    share_library_lookups()
    settings = configuration.loaded.settings
    _restrict_permissions(settings)
    try:
        import uvloop

        runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
    except ImportError:
        runner = asyncio.Runner()
    try:
        with runner:
            if configuration.link is None:
                inventory = ProcessInventory(settings)
                inventory.check_count(1)
                inventory.choose_initial_members(0)
            stop_reason = runner.run(_serve(configuration))
    except NodeRemoved as error:
        logger.warning("the node is stopping permanently: %s", error)
        configuration.removed_file.write_text(f"{error}\n")
        return REFUSED
    except NodeRejected as error:
        logger.error("the node cannot start: %s", error)
        return REFUSED
    except (CorruptData, SettingsMismatch, StrandedData, BlockingIOError) as error:
        logger.error("the data directory cannot be used: %s", error)
        return DATA_UNUSABLE
    except SystemFault as error:
        logger.error("the node is stopping: %s", error)
        return UNREACHABLE
    except OSError as error:
        logger.error("the node cannot start: %s", error)
        return BAD_ARGUMENTS
    except Exception:
        logger.critical("the node is stopping because of an internal error", exc_info=True)
        return DATA_UNUSABLE
    logger.info("the node has stopped on request: %s", stop_reason)
    return DONE


async def _serve(configuration: _Configuration) -> str:
    """Run the node until a stop is requested, and return the reason for the stop."""
    world, settings, link = real_world(usable_bytes()), configuration.loaded.settings, configuration.link
    world = replace(
        world,
        time_zone=machine_zone(),
        open_channel=lambda endpoint: HttpChannel(node.settings, world.workers, endpoint),
        messenger=NetworkMessenger(world.workers),
    )
    facts = ProcessFacts(os.getpid(), iotdb_cluster.__version__)
    own_addresses = [(host, port) for _, host, port in own_ports(settings)]
    addresses = list(dict.fromkeys([*own_addresses, *shared_ports(configuration.machine).values()]))
    if link is not None:
        world = replace(world, network=SupervisedNetwork(world.network, link))
        facts.supervisor_pid = os.getppid()
    machine = partial(machine_stats, [port for _, port in addresses])
    node: ClusterNode = ClusterNode(world, settings, facts, configuration.read_again, process_usage, machine)
    loop = asyncio.get_running_loop()
    loop.set_exception_handler(node.tasks.on_loop_error)
    stop_requested: asyncio.Future[str] = loop.create_future()
    opened: list[PortThread] = []

    def stop(reason: str) -> None:
        if not stop_requested.done():
            logger.info("stopping: %s", reason)
            stop_requested.set_result(reason)
            if node.serving and settings.mqtt_enabled:
                node.tasks.start(_stop_after_draining(node, opened), "draining of ports")
            else:
                node.request_stop()

    def in_loop(call: Callable[[], None]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed: the node has ended by itself
            loop.call_soon_threadsafe(call)

    def request_stop(reason: str) -> None:
        in_loop(lambda: stop(reason))

    reloads = ReloadRequests(node)

    def request_reload(reason: str) -> None:
        in_loop(lambda: reloads.request(reason))

    signals.watch(request_stop, request_reload, stops_with_terminal=link is None)
    if link is not None:
        link.watch(request_stop, lambda: request_reload("requested by the supervisor"))
    node.tasks.keep_running("configuration reloads", reloads.run)
    node.tasks.keep_running("certificate watch", CertificateWatch(world, settings.credentials).run)
    ports = _held_ports(addresses if link is None else own_addresses, settings)
    descriptors, postgres = DescriptorBudget(), contextlib.AsyncExitStack()

    def on_serving() -> None:
        node.context.exit_stack.push_async_callback(postgres.aclose)  # sessions end while the node can close queries
        _on_serving(node, settings, link)

    try:
        await ports.wait_until_free(stop_requested)
        if stop_requested.done():
            return stop_requested.result()
        opened += _open_ports(world.network, settings, node, descriptors, configuration.machine_routes())
        if settings.postgres_enabled:
            await _open_postgres(world.network, node, descriptors, postgres)
        if not stop_requested.done():
            await node.run(on_serving)
        return await stop_requested
    finally:
        await postgres.aclose()
        for port in opened:
            port.close()
        ports.close()
        # Closing the workers blocks the loop until they finish, and only the loop can stop a query's worker.
        for port in opened:
            await port.node_loop.cancel_jobs()
        world.workers.close()


async def _stop_after_draining(node: ClusterNode, ports: list[PortThread]) -> None:
    try:
        for port in ports:
            await port.drain()
    finally:
        node.request_stop()


def _held_ports(addresses: list[tuple[str, int]], settings: Settings) -> HeldPorts:
    """Prepare to reserve the node's ports, waiting only briefly for those that it can run without."""
    _, meta, data, client = settings.address
    return HeldPorts(addresses, {port for _, port in addresses} - {meta, meta + 1, data, data + 1, client})


def _open_ports(
    network: Network,
    settings: Settings,
    node: ClusterNode,
    descriptors: DescriptorBudget,
    machine: MachineRoutes | None,
) -> Iterator[PortThread]:
    """Open the web, InfluxDB and MQTT ports. A failure is only logged, because the node can run without them."""
    tls = settings.credentials.client_tls
    descriptors.register(lambda: 0 if (clients := node.clients) is None else clients.connections)
    try:
        yield start_web(network, (settings.web_listen_host, settings.web_port), node, descriptors, tls, machine)
    except OSError as error:
        logger.warning("web port %d: %s; the node runs without it", settings.web_port, error)
    if settings.influx_enabled:
        try:
            yield start_influx(network, (settings.influx_listen_host, settings.influx_port), node, descriptors, tls)
        except OSError as error:
            logger.warning("Influx port %d: %s; the node runs without it", settings.influx_port, error)
    if not settings.mqtt_enabled:
        return
    from iotdb_cluster.server.mqtt.listener import start_mqtt

    try:
        yield start_mqtt(network, settings, node.memory.buffers, node, descriptors, tls)
    except OSError as error:
        logger.warning("MQTT port %d: %s; the node runs without it", settings.mqtt_port, error)


async def _open_postgres(
    network: Network, node: ClusterNode, descriptors: DescriptorBudget, stack: contextlib.AsyncExitStack
) -> None:
    """Open the PostgreSQL port until `stack` is closed. A failure is only logged."""
    from iotdb_cluster.server.postgres.listener import PostgresPort

    port, settings = PostgresPort(node, descriptors), node.settings
    stack.push_async_callback(port.close)
    try:
        await port.open(network, settings.postgres_listen_host, settings.postgres_port)
    except OSError as error:
        logger.warning("PostgreSQL port %d: %s; the node runs without it", settings.postgres_port, error)


def _on_serving(node: ClusterNode, settings: Settings, link: SupervisorLink | None) -> None:
    if link is None:
        logger.info("serves clients on port %d", settings.address.client_port)  # scripts wait for this text
    else:
        logger.info("ready as node %d", node.context.id)
        state = node.context.meta.state
        node.coordinator.reloader.reload_machine = lambda: link.send(Reload())
        link.send(Serving(state.replication, {member.address.name: member.id for member in state.nodes}))
    gc.freeze()
    node.log_exposure(_restrict_permissions(settings))


def _restrict_permissions(settings: Settings) -> list[str]:
    """Remove the access of other users that an earlier release left. Return the directories that stay open to them."""
    open_paths = []
    for directory in map(Path, (settings.system_path, settings.wal_path, *settings.data_paths)):
        if directory.is_dir() and (mode := stat.S_IMODE(directory.stat().st_mode)) & 0o007:
            try:
                directory.chmod(mode & ~0o007)
            except PermissionError:  # a mounted volume often belongs to root, and is writable through its group
                open_paths.append(str(directory))
    return open_paths
