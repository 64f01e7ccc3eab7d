"""The startup steps of a node or supervisor: locking the home directory, starting the logs and raising limits."""

from __future__ import annotations

import logging
import os
import platform
import sys
from collections.abc import Callable
from pathlib import Path

import iotdb_cluster
from iotdb_cluster.cluster.config import LoadedSettings
from iotdb_cluster.cluster.log.reserved_space import release_reserved_space
from iotdb_cluster.operations.findings import BACKLOG_RECOMMENDED
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.server import signals
from iotdb_cluster.server.arguments import NodeArguments
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DATA_UNUSABLE, REFUSED
from iotdb_cluster.server.homes import lock_pid_file, log_directory, pid_path, running_node
from iotdb_cluster.server.logs import start_logging
from iotdb_cluster.server.open_files import raise_file_limit

logger = logging.getLogger("iotdb_cluster.node")


def run_in_home(arguments: NodeArguments, loaded: LoadedSettings, run: Callable[[], int], process: int = 0) -> int:
    """Call `run` while holding the pid file; return the exit code. `process` is the number of a supervised process."""
    home = arguments.home
    os.umask(0o077)  # only the node's user may access its files
    try:
        home.mkdir(parents=True, exist_ok=True)
        if running_node(home, process) is None:
            release_reserved_space(RealFileSystem(), loaded.settings.wal_path, loaded.settings.start_reserve_bytes)
        pid_file = lock_pid_file(home, process)
        start_logging(log_directory(home, process), os.environ, process)
    except BlockingIOError:
        print(
            f"{home} is in use by the node with pid {running_node(home, process)}: give each node its own "
            "directory with -home DIR, or run a local cluster with `iotdb start --nodes 3`",
            file=sys.stderr,
        )
        return DATA_UNUSABLE
    except OSError as error:
        print(f"the node cannot start: {error}", file=sys.stderr)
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
    if not process:  # a supervised process inherits the limits, and its supervisor has logged the notices
        for notice in loaded.notices:
            logger.warning(notice)
        if arguments.print_gc:
            logger.info("printgc has no effect: there is no JVM whose garbage collections could be logged")
        raise_file_limit(loaded.settings)
        _check_backlog()
    with pid_file:
        code = run()
        if code == REFUSED and arguments.idle_if_refused and not process:
            logger.warning("a restart cannot help; idling with all ports closed until stopped (--idle-if-refused)")
            signals.wait()
        pid_path(home, process).unlink(missing_ok=True)
    return code


def _check_backlog() -> None:
    backlog = Path("/proc/sys/net/core/somaxconn")
    if backlog.exists() and int(backlog.read_text()) < BACKLOG_RECOMMENDED:
        logger.warning("net.core.somaxconn is below %d: bursts of connections may be refused", BACKLOG_RECOMMENDED)
