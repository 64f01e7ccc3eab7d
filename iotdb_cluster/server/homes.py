"""The directory of a node (`logs/`, `node.pid`, `data/`), and which process runs in it."""

from __future__ import annotations

import fcntl
import os
import time
from pathlib import Path
from typing import IO

from iotdb_cluster.server.exit_codes import CommandFailed

PID_FILE = "node.pid"
REMOVED_FILE = "removed"  # holds the reason why the node is no longer a member; start-cluster skips such nodes
LOCK_TRIES = 10
DATA = "iotdb-data"  # default data directory of the `iotdb` command, below the current directory
DEMO_DATA = "iotdb-demo"  # the same for `iotdb demo`, which keeps its sample data apart
_SOURCE = Path(__file__).parents[2]
CHECKOUT = _SOURCE if (_SOURCE / "sbin" / "start-node.sh").exists() else None  # None: an installed package


def default_home() -> Path:
    """Return the default home directory: `IOTDB_HOME`, the checkout, or one below the current directory."""
    if os.environ.get("IOTDB_HOME"):
        return Path(os.environ["IOTDB_HOME"])
    return CHECKOUT or Path(DATA).absolute()


def home_of(conf: Path | None) -> Path:
    """Return the home directory of the node with this configuration directory.

    It is `IOTDB_HOME` if set, else the parent of a directory named `conf`, else the configuration directory itself.
    Each node of one installation can thus have its own.
    """
    if conf is None or os.environ.get("IOTDB_HOME"):
        return default_home()
    directory = conf.resolve()
    return directory.parent if directory.name == "conf" else directory


def pid_path(home: Path, process: int = 0) -> Path:
    """Return the pid file of a supervised process, or for 0 that of the supervisor or of a node without one."""
    return home / (f"process{process}.pid" if process else PID_FILE)


def log_directory(home: Path, process: int = 0) -> Path:
    """Return the directory for log files; `process` is as in `pid_path`."""
    return home / "logs" / (f"process{process}" if process else "")


def lock_pid_file(home: Path, process: int = 0) -> IO[str]:
    """Lock the pid file and write this process's id to it. Raises BlockingIOError if another node holds the lock."""
    file = pid_path(home, process).open("a+")
    for retries in reversed(range(LOCK_TRIES)):  # `running_node` briefly holds a shared lock
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            if not retries:
                file.close()
                raise
            time.sleep(0.05)
    file.truncate(0)
    file.write(f"{os.getpid()}\n")
    file.flush()
    return file


def running_node(home: Path, process: int = 0) -> int | None:
    """Return the process id of the node that runs in this directory, or None.

    Only a locked pid file counts, because the id in a stale one may belong to another program by now. Raises
    CommandFailed if the directory belongs to another user.
    """
    try:
        with pid_path(home, process).open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return int(file.read())
    except PermissionError:
        raise permission_error(home) from None
    except OSError, ValueError:
        return None
    return None


def running_homes() -> list[Path]:
    """Return the home directories of this machine's running nodes that were started with `-home`."""
    homes = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = path.read_text(errors="replace").split("\0")
        except OSError:  # the process has exited
            continue
        if "iotdb_cluster" in words and "-home" in words:
            homes.append(Path(words[words.index("-home") + 1]))
    return homes


def owner(path: Path) -> str:
    """Return the name of a file's owner, or the numeric id if it has no name."""
    try:
        return path.owner()
    except KeyError:
        return str(path.stat().st_uid)


def permission_error(directory: Path) -> CommandFailed:
    """Return the error for a directory that only another user may read."""
    while not os.access(directory.parent, os.X_OK):
        directory = directory.parent
    return CommandFailed(f"{directory} is readable only by user {owner(directory)}: run this as {owner(directory)}")


def is_alive(pid: int) -> bool:
    """Return whether a process is running and is not a zombie."""
    try:
        os.kill(pid, 0)
    except PermissionError:  # the process belongs to another user
        return True
    except OSError:
        return False
    try:
        state = (
            Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] if Path("/proc/self").exists() else "R"
        )
    except OSError, IndexError:
        return False
    return state not in ("Z", "X")
