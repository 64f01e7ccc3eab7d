"""`iotdb remove` and `iotdb node -r` send a removal request to any member and show its progress."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from iotdb_cluster.cluster.config import BadConfiguration, NodeAddress, Settings
from iotdb_cluster.cluster.transport import Method, NodePeers, Question, messages
from iotdb_cluster.cluster.transport.peers import security_of
from iotdb_cluster.common.addresses import place_text, plain_host, read_place
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.peer_messages import PeerIdentity
from iotdb_cluster.runtime.world import World, real_world
from iotdb_cluster.server.arguments import parse_arguments, read_settings
from iotdb_cluster.server.command_names import own_name, wants_help
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, REFUSED, UNREACHABLE

USAGE = """usage: {name} IP META_PORT [--accept-loss] [-c CONF_DIR] [-seed_nodes LIST] [-t SECONDS]
       IP META_PORT may also be IP:META_PORT, IP with the data or client port, or the identifier of the node;
       host=NAME, zone=NAME or a comma-separated list removes several nodes at once"""
HELP = """

Remove dead or live nodes from a running cluster, and wait until the removal completes.

  -c CONF_DIR        directory of the property files, whose seed_nodes are contacted first
  -seed_nodes LIST   nodes to contact instead: host:meta_port:data_port:client_port, separated by commas
  --accept-loss      proceed even if the node has the only replica of some data, which is then lost
  -t SECONDS         how long to wait (default: one day); the removal continues after a timeout"""
CONNECT_MS = 2_000
LEAVE_MS = 20_000
ASK_MS = 5_000
POLL_S = 0.5
SILENCE_S_MAX = 60.0  # give up if no member responds for this long
LIMIT_S = 86_400.0


@dataclass(slots=True)
class _Arguments:
    target: str = ""
    conf: list[str] = field(default_factory=list)  # the arguments that locate the seed nodes
    limit_s: float = LIMIT_S
    accept_loss: bool = False


def _parse(words: Sequence[str]) -> _Arguments:
    found, plain, rest = _Arguments(), [], list(words)
    while rest:
        word = rest.pop(0)
        if word in ("-c", "-home", "-seed_nodes", "-t"):
            if not rest:
                raise BadConfiguration(f"{word} needs a value\n{usage()}")
            value = rest.pop(0)
            if word != "-t":
                found.conf += [word, value]
                continue
            try:
                found.limit_s = float(value)
            except ValueError:
                raise BadConfiguration(f"-t {value}: expected a number of seconds\n{usage()}") from None
        elif word == "--accept-loss":
            found.accept_loss = True
        elif word.startswith("-"):
            raise BadConfiguration(f"{word} is not an option of this command\n{usage()}")
        else:
            plain.append(word)
    if len(plain) == 2 and plain[1].isdigit():
        found.target = place_text(plain_host(plain[0]), int(plain[1]))
    elif len(plain) == 1:
        found.target = plain[0]
    else:
        raise BadConfiguration(f"specify the node to remove\n{usage()}")
    return found


def usage() -> str:
    """Return the usage lines that start the help text."""
    return USAGE.format(name=own_name("remove"))


def main(words: Sequence[str] | None = None) -> int:
    """Run `iotdb remove` and return its exit code."""
    given = sys.argv[1:] if words is None else words
    if wants_help(given):
        print(usage() + HELP)
        return DONE
    try:
        arguments = _parse(given)
        settings = read_settings(parse_arguments(arguments.conf)).settings
    except (BadConfiguration, OSError) as error:
        print(error, file=sys.stderr)
        return BAD_ARGUMENTS
    try:
        return asyncio.run(_remove(settings, arguments))
    except KeyboardInterrupt:
        print("interrupted: the removal continues in the cluster; nodetool migration shows its progress")
        return 130


class _Cluster:
    """A client that sends requests to any responding member. It starts with the seeds and discovers the others."""

    def __init__(self, world: World, settings: Settings, name: str = "") -> None:
        """Create the client. Without the cluster's `name`, members serve only the requests that are open to anyone."""
        self._peers = NodePeers(
            world, PeerIdentity(0, b"", "", name), lambda _: None, CONNECT_MS, security_of(settings)
        )
        self._known = list(settings.seeds)

    async def ask(self, method: Method[Question, Any], question: Question, timeout_ms: float) -> Any:
        """Send a request to each known member in turn, and return the first response.

        Raise `CallerError` if the cluster refuses the request or no member responds.
        """
        failures = []
        for address in list(self._known):
            try:
                answer = await self._peers.call_address(address, method, question, timeout_ms)
            except CallerError as error:
                if error.code in (Status.START_UP_ERROR, Status.ILLEGAL_PARAMETER):
                    raise
                failures.append(f"{address.name}: {error.message}")
                self._known = [*(one for one in self._known if one != address), address]
                continue
            if isinstance(answer, dict):
                self._learn(answer)
            return answer
        raise CallerError(Status.NO_CONNECTION, "; ".join(failures))

    def _learn(self, answer: dict[str, Any]) -> None:
        names = {address.name for address in self._known}
        for _, text, *_ in answer.get("nodes", ()):
            host, ports = read_place(text)
            address = NodeAddress(host, *ports)
            if address.name not in names:
                self._known.append(address)

    async def close(self) -> None:
        await self._peers.close()


async def _name_of(world: World, settings: Settings) -> str:
    """Return the cluster's name from the configuration or, if none is configured, from the seed nodes."""
    if settings.cluster_name != Settings.cluster_name:
        return settings.cluster_name
    stranger = _Cluster(world, settings)
    try:
        info = await stranger.ask(messages.NODE_INFO, None, ASK_MS)
        return str(info.agreement["cluster_name"])
    except CallerError:
        return settings.cluster_name
    finally:
        await stranger.close()


async def _remove(settings: Settings, arguments: _Arguments) -> int:
    world = real_world()
    cluster = _Cluster(world, settings, await _name_of(world, settings))
    try:
        try:
            await cluster.ask(messages.CHANGE, None, ASK_MS)  # discovers the members besides the seeds
            wish = messages.Leave(arguments.target, arguments.accept_loss)
            left = await cluster.ask(messages.LEAVE, wish, LEAVE_MS)
        except CallerError as error:
            if error.code in (Status.START_UP_ERROR, Status.ILLEGAL_PARAMETER):
                print(f"refused: {error.message}", file=sys.stderr)
                return REFUSED
            print(f"no cluster member could start the removal: {error.message}", file=sys.stderr)
            return UNREACHABLE
        removed = left.get("removed", [left])  # older releases remove one node
        for row in removed:
            how = "it is unreachable and is removed as dead" if row["dead"] else "its data is moved first"
            print(f"node {row['node']} ({row['name']}) will be removed; {how}", flush=True)
        if left.get("lost"):
            print(f"{left['lost']} slots whose only replica was on this node are recreated empty", flush=True)
            print(f"dropped databases: {', '.join(left['dropped']) or 'none'}", flush=True)
        return await _follow(cluster, removed, arguments.limit_s)
    finally:
        await cluster.close()
        world.workers.close()


async def _follow(cluster: _Cluster, removed: Sequence[dict[str, Any]], limit_s: float) -> int:
    """Print the progress of a removal until it completes or times out. Return the exit code."""
    began = heard = time.monotonic()
    said = ""
    while True:
        now = time.monotonic()
        try:
            told = await cluster.ask(messages.CHANGE, None, ASK_MS)
            heard = now
            if {row["node"] for row in removed}.isdisjoint(node for node, *_ in told["nodes"]):
                for row in removed:
                    print(f"node {row['node']} ({row['name']}) is successfully removed ({1000 * (now - began):.0f} ms)")
                return DONE
            line = _line(told)
            if line != said:
                said = line
                print(line, flush=True)
        except CallerError as error:
            if now - heard > SILENCE_S_MAX:
                print(f"no member has responded for {SILENCE_S_MAX:.0f} s: {error.message}", file=sys.stderr)
                return UNREACHABLE
        if now - began > limit_s:
            print(
                f"not removed within {limit_s:.0f} s; the removal continues, and nodetool migration shows its progress",
                file=sys.stderr,
            )
            return UNREACHABLE
        await asyncio.sleep(POLL_S)


def _line(told: dict[str, Any]) -> str:
    parts = [f"{told['slots_left']} slots left"]
    if told["steps"]:
        parts.append(f"next: {told['steps'][0]}")
    parts += told["waiting"][:3]
    return "; ".join(parts)


if __name__ == "__main__":
    sys.exit(main())
