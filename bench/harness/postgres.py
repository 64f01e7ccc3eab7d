"""Runs a real PostgreSQL server on the loopback interface, as a reference for results and speed."""

import os
import pwd
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

START_S_MAX = 120


class RealPostgres(NamedTuple):
    """A running server, whose superuser is root with the password root."""

    port: int

    def url(self, database: str = "postgres") -> str:
        return f"postgresql://root:root@127.0.0.1:{self.port}/{database}"


def _programs() -> Path:
    initdb = shutil.which("initdb") or max(Path("/usr/lib/postgresql").glob("*/bin/initdb"), default=None)
    if initdb is None:
        raise FileNotFoundError("PostgreSQL is not installed: apt install postgresql, or put its initdb on the PATH")
    return Path(initdb).resolve().parent


@contextmanager
def real_postgres(directory: Path, **settings: object) -> Iterator[RealPostgres]:
    """Run a server on the data in `directory`, which is created if necessary.

    PostgreSQL refuses to run as root. It then runs as nobody, who must be able to enter the parent directories.
    """
    directory = directory.resolve()
    programs, data, log_path = _programs(), directory / "data", directory / "postgres.log"
    directory.mkdir(parents=True, exist_ok=True)
    options: dict[str, Any] = {"cwd": directory}
    if os.geteuid() == 0:
        nobody = pwd.getpwnam("nobody")
        os.chown(directory, nobody.pw_uid, nobody.pw_gid)
        options |= {"user": nobody.pw_uid, "group": nobody.pw_gid, "extra_groups": []}
    if not data.exists():
        (directory / "password").write_text("root")
        arguments = ["-U", "root", "-A", "password", "--pwfile=password", "-E", "UTF8", "--locale=C.UTF-8", "--no-sync"]
        subprocess.run([programs / "initdb", "-D", data, *arguments], check=True, stdout=subprocess.DEVNULL, **options)
    with socket.socket() as reserved, log_path.open("w") as log:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        address = ["-h", "127.0.0.1", "-p", str(port)]
        arguments = [*address, "-k", "", *(f"--{name}={value}" for name, value in settings.items())]
        with subprocess.Popen([programs / "postgres", "-D", data, *arguments], stderr=log, **options) as server:
            try:
                deadline = time.monotonic() + START_S_MAX
                while subprocess.run([programs / "pg_isready", "-q", *address], check=False).returncode:
                    if server.poll() is not None or time.monotonic() > deadline:
                        raise RuntimeError(f"PostgreSQL did not start:\n{log_path.read_text()}")
                    time.sleep(0.1)
                yield RealPostgres(port)
            finally:
                server.send_signal(signal.SIGINT)
