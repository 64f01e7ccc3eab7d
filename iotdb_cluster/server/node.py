"""`iotdb node`, `iotdb add`: one node in the foreground, until SIGTERM or SIGINT."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import os
import platform
import resource
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from pathlib import Path

import iotdb_cluster
from iotdb_cluster.cluster.config import BadConfiguration, Loaded, Settings
from iotdb_cluster.cluster.log import give_up_room
from iotdb_cluster.cluster.membership import OtherSettings, Refused, Removed
from iotdb_cluster.cluster.node import Node
from iotdb_cluster.common.errors import CorruptData, SystemFault
from iotdb_cluster.runtime.world import Network, RealFileSystem, real_world
from iotdb_cluster.server import stop_signals
from iotdb_cluster.server.arguments import parse_arguments, read_settings
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DATA_UNUSABLE, DONE, REFUSED, UNREACHABLE
from iotdb_cluster.server.homes import PID_FILE, REMOVED_FILE, running_node, take_pid_file
from iotdb_cluster.server.http.listener import start_web
from iotdb_cluster.server.logs import start_logging
from iotdb_cluster.server.machine import machine_figures, process_usage
from iotdb_cluster.server.port_threads import PortThread
from iotdb_cluster.server.ports import PAUSE_S, WAIT_S, HeldPorts

logger = logging.getLogger("iotdb_cluster.node")

OPEN_FILES_WANTED = 65_535
BACKLOG_WANTED = 1_024
# What a turn of many groups allocates lives until the next one: the default of 700 would look at it again and again.
GC_THRESHOLDS = (50_000, 20, 20)


def main(words: Sequence[str] | None = None) -> int:
    """The exit code; see `exits`."""
    given = list(sys.argv[1:] if words is None else words)
    try:
        arguments = parse_arguments(given)
        loaded = read_settings(arguments)
    except (BadConfiguration, OSError) as error:
        print(error, file=sys.stderr)
        return BAD_ARGUMENTS
    home = arguments.home
    os.umask(0o077)  # what a node writes is for its user alone
    try:
        home.mkdir(parents=True, exist_ok=True)
        if running_node(home) is None:
            give_up_room(RealFileSystem(), loaded.settings.wal_path, loaded.settings.start_room_bytes)
        pid_file = take_pid_file(home)
        start_logging(home / "logs", os.environ)
    except BlockingIOError:
        print(f"{home} is used by the node that runs with pid {running_node(home)}", file=sys.stderr)
        return DATA_UNUSABLE
    except OSError as error:
        print(f"the node does not start: {error}", file=sys.stderr)
        return DATA_UNUSABLE
    except ValueError as error:
        print(error, file=sys.stderr)
        return BAD_ARGUMENTS
    logger.info(
        "iotdb-cluster %s, Python %s, process %d, in %s",
        iotdb_cluster.__version__,
        platform.python_version(),
        os.getpid(),
        home.resolve(),
    )
    for notice in loaded.notices:
        logger.warning(notice)
    if arguments.print_gc:
        logger.info("printgc has no effect: there is no JVM whose collections could be logged")
    _prepare_process()
    settings = loaded.settings
    _close_to_others(Path(path) for path in (settings.system_path, settings.wal_path, *settings.data_paths))
    with pid_file:
        code = _run(loaded, lambda: read_settings(arguments), home / REMOVED_FILE)
        (home / PID_FILE).unlink(missing_ok=True)
    return code


def _run(loaded: Loaded, read_again: Callable[[], Loaded], removed: Path) -> int:
    try:
        import uvloop

        runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
    except ImportError:
        runner = asyncio.Runner()
    try:
        with runner:
            asked = runner.run(_serve(loaded, read_again))
    except Removed as error:
        logger.warning("the node stops for good: %s", error)
        removed.write_text(f"{error}\n")
        return REFUSED
    except Refused as error:
        logger.error("the node does not start: %s", error)
        return REFUSED
    except (CorruptData, OtherSettings, BlockingIOError) as error:
        logger.error("the data directory cannot be used: %s", error)
        return DATA_UNUSABLE
    except SystemFault as error:
        logger.error("the node stops: %s", error)
        return UNREACHABLE
    except OSError as error:
        logger.error("the node does not start: %s", error)
        return BAD_ARGUMENTS
    except Exception:
        logger.critical("the node stops because of a bug of its own", exc_info=True)
        return DATA_UNUSABLE
    logger.info("the node has stopped on request: %s", asked)
    return DONE


async def _serve(loaded: Loaded, read_again: Callable[[], Loaded]) -> str:
    """Until somebody asks the node to stop: who."""
    world, settings = real_world(), loaded.settings
    facts = {"pid": os.getpid(), "version": iotdb_cluster.__version__}
    machine = partial(machine_figures, [port for _, port in _places(settings)])
    node = Node(world, settings, facts, read_again, process_usage, machine)
    loop = asyncio.get_running_loop()
    asked: asyncio.Future[str] = loop.create_future()

    def stop(who: str) -> None:
        logger.info("stopping: %s", who)
        asked.set_result(who)
        node.request_stop()

    def tell(who: str) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed: the node has ended by itself
            loop.call_soon_threadsafe(stop, who)

    stop_signals.watch(tell)
    ports, opened = HeldPorts(_places(settings)), list[PortThread]()
    try:
        await _wait_for_ports(ports, asked)
        if asked.done():
            return asked.result()
        opened += _open_ports(world.network, settings, node)
        await node.run(on_serving=lambda: _serves(node))
        return await asked
    finally:
        for port in opened:
            port.close()
        ports.close()
        world.workers.close()


def _open_ports(network: Network, settings: Settings, node: Node) -> Iterator[PortThread]:
    """Those without which a node can run."""
    tls = settings.credentials.client_tls
    try:
        yield start_web(network, (settings.web_listen_host, settings.web_port), node, tls)
    except OSError as error:
        logger.warning("web port %d: %s; the node runs without", settings.web_port, error)
    if not settings.mqtt_enabled:
        return
    from iotdb_cluster.server.mqtt.listener import start_mqtt

    place = (settings.mqtt_listen_host, settings.mqtt_port)
    try:
        yield start_mqtt(network, place, settings.mqtt_message_bytes_max, node, tls)
    except OSError as error:
        logger.warning("MQTT port %d: %s; the node runs without", settings.mqtt_port, error)


def _serves(node: Node) -> None:
    gc.freeze()
    node.log_exposure()


def _places(settings: Settings) -> list[tuple[str, int]]:
    """Addresses and ports on which the node is going to listen."""
    own = settings.address
    between = (own.meta_port, own.meta_port + 1, own.data_port, own.data_port + 1)
    return [
        *((own.host, port) for port in between),
        (settings.client_listen_host, own.client_port),
        ("127.0.0.1", settings.nodetool_port),
        (settings.web_listen_host, settings.web_port),
        *([(settings.mqtt_listen_host, settings.mqtt_port)] if settings.mqtt_enabled else []),
    ]


async def _wait_for_ports(ports: HeldPorts, asked: asyncio.Future[str]) -> None:
    """Until no connection has one of them, for a minute at most, or until somebody asks the node to stop."""
    said: list[str] = []
    for lines in ports.wait():
        if lines != said:
            logger.warning("waiting up to %d s: %s", WAIT_S, "; ".join(lines))
            said = lines
        await asyncio.wait([asked], timeout=PAUSE_S)
        if asked.done():
            return


def _close_to_others(directories: Iterable[Path]) -> None:
    """Directories of an earlier release could be read by every user of the machine."""
    for directory in directories:
        if directory.is_dir() and (mode := stat.S_IMODE(directory.stat().st_mode)) & 0o007:
            directory.chmod(mode & ~0o007)


def _prepare_process() -> None:
    sys.setswitchinterval(0.001)
    gc.set_threshold(*GC_THRESHOLDS)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(OPEN_FILES_WANTED, hard) if hard != resource.RLIM_INFINITY else OPEN_FILES_WANTED
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    if wanted < OPEN_FILES_WANTED:
        logger.warning("the limit of open files is %d; %d is recommended (ulimit -n)", wanted, OPEN_FILES_WANTED)
    backlog = Path("/proc/sys/net/core/somaxconn")
    if backlog.exists() and int(backlog.read_text()) < BACKLOG_WANTED:
        logger.warning("net.core.somaxconn is below %d: bursts of connections may be refused", BACKLOG_WANTED)
