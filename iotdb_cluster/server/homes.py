"""The directory of a node (`logs/`, `node.pid`, `data/`), and which process runs in it."""

from __future__ import annotations

import fcntl
import os
import time
from pathlib import Path
from typing import IO

from iotdb_cluster.server.exit_codes import CommandFailed

PID_FILE = "node.pid"
REMOVED_FILE = "removed"  # why the node is no member any more: start-cluster leaves it out
LOCK_TRIES = 10
DATA = "iotdb-data"  # below the current directory: where the command `iotdb` keeps data unless it is told otherwise
DEMO_DATA = "iotdb-demo"  # the same for `iotdb demo`, which keeps its sample data apart
_SOURCE = Path(__file__).parents[2]
CHECKOUT = _SOURCE if (_SOURCE / "sbin" / "start-node.sh").exists() else None  # None: an installed package


def usual_home() -> Path:
    """The directory of a node that is given none: `IOTDB_HOME`, the checkout, or one below the current directory."""
    if os.environ.get("IOTDB_HOME"):
        return Path(os.environ["IOTDB_HOME"])
    return CHECKOUT or Path(DATA).absolute()


def home_of(conf: Path | None) -> Path:
    """A node's directory by its conf directory: each node of one installation has its own.

    `IOTDB_HOME` where it is set; else the parent of a directory `conf`, or a conf directory of another name itself.
    """
    if conf is None or os.environ.get("IOTDB_HOME"):
        return usual_home()
    directory = conf.resolve()
    return directory.parent if directory.name == "conf" else directory


def pid_path(home: Path, process: int = 0) -> Path:
    """Return the pid file of a supervised process, or for 0 that of the supervisor or of a node without one."""
    return home / (f"process{process}.pid" if process else PID_FILE)


def log_directory(home: Path, process: int = 0) -> Path:
    """Return the directory for log files; `process` is as in `pid_path`."""
    return home / "logs" / (f"process{process}" if process else "")


def take_pid_file(home: Path, process: int = 0) -> IO[str]:
    """Write the process id and hold the file locked; raises BlockingIOError where another node holds it."""
    file = pid_path(home, process).open("a+")
    for left in reversed(range(LOCK_TRIES)):  # whoever looks holds a shared lock for a moment
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            break
        except BlockingIOError:
            if not left:
                file.close()
                raise
            time.sleep(0.05)
    file.truncate(0)
    file.write(f"{os.getpid()}\n")
    file.flush()
    return file


def running_node(home: Path, process: int = 0) -> int | None:
    """The process id of the node that runs in this directory, or None.

    The file is locked while the node lives: the number in one that was left behind may be another program's by now.
    Raises CommandFailed where the directory is another user's.
    """
    try:
        with pid_path(home, process).open() as file:
            try:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                return int(file.read())
    except PermissionError:
        raise closed_to_us(home) from None
    except (OSError, ValueError):
        return None
    return None


def running_homes() -> list[Path]:
    """The directories of nodes that run on this machine and were given one (`-home`)."""
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            words = path.read_text(errors="replace").split("\0")
        except OSError:  # it has ended
            continue
        if "iotdb_cluster" in words and "-home" in words:
            found.append(Path(words[words.index("-home") + 1]))
    return found


def owner(path: Path) -> str:
    """The name of a file's user, or its number."""
    try:
        return path.owner()
    except KeyError:
        return str(path.stat().st_uid)


def closed_to_us(directory: Path) -> CommandFailed:
    """Nothing can be said of a directory that only another user may read."""
    while not os.access(directory.parent, os.X_OK):
        directory = directory.parent
    return CommandFailed(f"{directory} is readable only by user {owner(directory)}: run this as {owner(directory)}")


def is_alive(pid: int) -> bool:
    """Whether the process runs; one that has ended and whose parent has not asked yet does not."""
    try:
        os.kill(pid, 0)
    except PermissionError:  # another user's
        return True
    except OSError:
        return False
    try:
        state = (
            Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] if Path("/proc/self").exists() else "R"
        )
    except (OSError, IndexError):
        return False
    return state not in ("Z", "X")
