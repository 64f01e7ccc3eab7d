"""`iotdb remove` and `iotdb node -r` send a removal request to any member and show its progress."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import msgspec

from iotdb_cluster.cli.client.change_progress import format_work_left
from iotdb_cluster.cluster.config import BadConfiguration, NodeAddress, Settings
from iotdb_cluster.cluster.transport import NodePeers, PeerMethod, messages
from iotdb_cluster.cluster.transport.peers import security_of
from iotdb_cluster.common import nodetool
from iotdb_cluster.common.addresses import format_host_ports, normalize_host, parse_host_ports
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.time_units import DAY_S
from iotdb_cluster.rpc.peers.messages import PeerIdentity
from iotdb_cluster.runtime.world import World, real_world
from iotdb_cluster.server.arguments import parse_arguments, read_settings
from iotdb_cluster.server.command_names import has_help_option, own_name
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, REFUSED, UNREACHABLE

USAGE = """usage: {name} IP META_PORT [--accept-loss] [-c CONF_DIR] [-seed_nodes LIST] [-t SECONDS]
       IP META_PORT may also be IP:META_PORT, IP with the data or client port, or the node id;
       host=NAME, zone=NAME or a comma-separated list removes several nodes at once"""
HELP = """

Remove dead or live nodes from a running cluster, and wait until the removal completes.

  -c CONF_DIR        directory of the property files and the cluster's secret; its seed_nodes are contacted first
  -seed_nodes LIST   nodes to contact instead: host:meta_port:data_port:client_port, separated by commas
  --accept-loss      proceed even if the node has the only replica of some data, which is then lost
  -t SECONDS         how long to wait (default: one day); the removal continues after a timeout"""
CONNECT_TIMEOUT_MS = 2_000
LEAVE_TIMEOUT_MS = 20_000
REQUEST_TIMEOUT_MS = 5_000
POLL_S = 0.5
STALLED_S = 2.0  # after this long without progress, show what the removal is waiting for
SILENCE_S_MAX = 60.0  # give up if no member responds for this long
DEFAULT_TIMEOUT_S = float(DAY_S)


@dataclass(slots=True)
class _Arguments:
    target: str = ""
    conf: list[str] = field(default_factory=list)  # the arguments that locate the seed nodes
    timeout_s: float = DEFAULT_TIMEOUT_S
    accept_loss: bool = False


def _parse(argv: Sequence[str]) -> _Arguments:
    parsed, positional, rest = _Arguments(), [], list(argv)
    while rest:
        argument = rest.pop(0)
        if argument in ("-c", "-home", "-seed_nodes", "-t"):
            if not rest:
                raise BadConfiguration(f"{argument} needs a value\n{usage()}")
            value = rest.pop(0)
            if argument != "-t":
                parsed.conf += [argument, value]
                continue
            try:
                parsed.timeout_s = float(value)
            except ValueError:
                raise BadConfiguration(f"-t {value}: expected a number of seconds\n{usage()}") from None
        elif argument == "--accept-loss":
            parsed.accept_loss = True
        elif argument.startswith("-"):
            raise BadConfiguration(f"{argument} is not an option of this command\n{usage()}")
        else:
            positional.append(argument)
    if len(positional) == 2 and positional[1].isdecimal():
        parsed.target = format_host_ports(normalize_host(positional[0]), int(positional[1]))
    elif len(positional) == 1:
        parsed.target = positional[0]
    else:
        raise BadConfiguration(f"specify the node to remove\n{usage()}")
    return parsed


def usage() -> str:
    """Return the usage lines that start the help text."""
    return USAGE.format(name=own_name("remove"))


def main(argv: Sequence[str] | None = None) -> int:
    """Run `iotdb remove` and return its exit code."""
    raw_arguments = sys.argv[1:] if argv is None else argv
    if has_help_option(raw_arguments):
        print(usage() + HELP)
        return DONE
    try:
        arguments = _parse(raw_arguments)
        settings = read_settings(parse_arguments(arguments.conf)).settings
    except (BadConfiguration, OSError) as error:
        print(error, file=sys.stderr)
        return BAD_ARGUMENTS
    try:
        return asyncio.run(_remove(settings, arguments))
    except KeyboardInterrupt:
        print("interrupted: the removal continues in the cluster; iotdb nodetool migration shows its progress")
        return 130


class _ClusterClient:
    """A client that sends requests to any responding member. It starts with the seeds and discovers the others."""

    def __init__(self, world: World, settings: Settings, name: str = "") -> None:
        """Create the client. Without the cluster's `name`, members serve only the requests that are open to anyone."""
        security = replace(security_of(settings), own_user_only=False)  # root may call the nodes of any user
        self._peers = NodePeers(world, PeerIdentity(0, b"", "", name), lambda _: None, CONNECT_TIMEOUT_MS, security)
        self._addresses = list(settings.seeds)

    async def send[RequestT, ResponseT](
        self, method: PeerMethod[RequestT, ResponseT], request: RequestT, timeout_ms: float
    ) -> ResponseT:
        """Send a request to each known member in turn, and return the first response.

        Raise `CallerError` if the cluster refuses the request or no member responds.
        """
        try:
            return await self._send_once(method, request, timeout_ms)
        except CallerError as error:
            if error.code != Status.NO_CONNECTION or not await self._peers.wait_for_lookups(timeout_ms):
                raise
        return await self._send_once(method, request, timeout_ms)

    async def _send_once[RequestT, ResponseT](
        self, method: PeerMethod[RequestT, ResponseT], request: RequestT, timeout_ms: float
    ) -> ResponseT:
        failures = []
        for address in list(self._addresses):
            try:
                return await self._peers.call_address(address, method, request, timeout_ms)
            except CallerError as error:
                if error.code in (Status.START_UP_ERROR, Status.ILLEGAL_PARAMETER):
                    raise
                failures.append(f"{address.name}: {error.message}")
                self._addresses = [*(other for other in self._addresses if other != address), address]
        raise CallerError(Status.NO_CONNECTION, "; ".join(failures))

    async def progress(self) -> nodetool.Migration:
        """Return the progress of the membership change, and learn the addresses of the members from it."""
        status = msgspec.convert(await self.send(messages.CHANGE, None, REQUEST_TIMEOUT_MS), nodetool.Migration)
        names = {address.name for address in self._addresses}
        for member in status.nodes:
            host, ports = parse_host_ports(member.address)
            address = NodeAddress(host, *ports)
            if address.name not in names:
                self._addresses.append(address)
        return status

    async def close(self) -> None:
        await self._peers.close()


async def _cluster_name(world: World, settings: Settings) -> str:
    """Return the cluster's name from the configuration or, if none is configured, from the seed nodes."""
    if settings.cluster_name != Settings.cluster_name:
        return settings.cluster_name
    anonymous_client = _ClusterClient(world, settings)
    try:
        info = await anonymous_client.send(messages.NODE_INFO, None, REQUEST_TIMEOUT_MS)
        return str(info.agreement["cluster_name"])
    except CallerError:
        return settings.cluster_name
    finally:
        await anonymous_client.close()


async def _remove(settings: Settings, arguments: _Arguments) -> int:
    world = real_world()
    cluster = _ClusterClient(world, settings, await _cluster_name(world, settings))
    try:
        try:
            await cluster.progress()  # discovers the members besides the seeds
            request = messages.LeaveRequest(arguments.target, arguments.accept_loss)
            response = await cluster.send(messages.LEAVE, request, LEAVE_TIMEOUT_MS)
        except CallerError as error:
            if error.code in (Status.START_UP_ERROR, Status.ILLEGAL_PARAMETER):
                print(f"refused: {error.message}", file=sys.stderr)
                return REFUSED
            print(f"no cluster member could start the removal: {error.message}", file=sys.stderr)
            return UNREACHABLE
        removed = response.removed or [response]
        for row in removed:
            method = "it is unreachable and is removed as dead" if row.dead else "its data is moved first"
            print(f"node {row.node} ({row.name}) will be removed; {method}", flush=True)
        if response.lost:
            print(f"{response.lost} slots whose only replica was on this node are recreated empty", flush=True)
            print(f"dropped databases: {', '.join(response.dropped) or 'none'}", flush=True)
        return await _wait_for_removal(cluster, removed, arguments.timeout_s)
    finally:
        await cluster.close()
        world.workers.close()


async def _wait_for_removal(cluster: _ClusterClient, removed: Sequence[nodetool.RemovedNode], timeout_s: float) -> int:
    """Print the progress of a removal until it completes or times out. Return the exit code."""
    started_at = last_response_at = time.monotonic()
    last_line, last_work_left, progressed_at = "", None, started_at
    while True:
        now = time.monotonic()
        try:
            status = await cluster.progress()
            last_response_at = now
            if {row.node for row in removed}.isdisjoint(member.id for member in status.nodes):
                for row in removed:
                    print(f"node {row.node} ({row.name}) is successfully removed ({1000 * (now - started_at):.0f} ms)")
                return DONE
            work_left = status.slots_left, status.bytes_left
            if work_left != last_work_left:
                last_work_left, progressed_at = work_left, now
            line = _stalled_line(status) if now - progressed_at > STALLED_S else format_work_left(status)
            if line != last_line:
                last_line = line
                print(line, flush=True)
        except CallerError as error:
            if now - last_response_at > SILENCE_S_MAX:
                print(f"no member has responded for {SILENCE_S_MAX:.0f} s: {error.message}", file=sys.stderr)
                return UNREACHABLE
        if now - started_at > timeout_s:
            print(
                f"not removed within {timeout_s:.0f} s; the removal continues, "
                "and iotdb nodetool migration shows its progress",
                file=sys.stderr,
            )
            return UNREACHABLE
        await asyncio.sleep(POLL_S)


def _stalled_line(status: nodetool.Migration) -> str:
    parts = [format_work_left(status)]
    if status.steps:
        parts.append(f"next: {status.steps[0]}")
    parts += status.waiting[:3]
    return "; ".join(parts)
