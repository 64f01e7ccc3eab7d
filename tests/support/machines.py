"""Machines in private namespaces, on which the manual's addresses, users and directories can be used. Needs root.

A machine sees the host's files, but its changes to the system directories are its own. Its network reaches only the
other machines. All its processes end with it, or with the test's process.
"""

import os
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

PRIVATE_DIRECTORIES = ("/etc", "/opt", "/var")
COMMAND_S_MAX = 600
PATH = "/opt/iotdb/bin:/opt/stand-ins:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Machine:
    """A set of mount, network and process namespaces. With an `image`, it begins with that machine's files."""

    def __init__(self, directory: Path, image: Path | None = None) -> None:
        self.directory = directory
        setup = ["ip link set lo up"]
        for target in PRIVATE_DIRECTORIES:
            upper = f"{directory}{target}"
            lower = f"{image}{target}:{target}" if image else target
            setup.append(f"mkdir -p {upper} {upper}.work")
            setup.append(f"mount -t overlay -o lowerdir={lower},upperdir={upper},workdir={upper}.work none {target}")

        # The shell is process 1: it reaps orphans until its input is closed.
        script = "; ".join([*setup, "echo ready", "cat", "exit"])
        command = ["unshare", "--net", "--pid", "--mount-proc", "--kill-child", "bash", "-ec", script]
        self._init = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._commands: list[subprocess.Popen[bytes]] = []
        self.pid = self._init.pid
        assert self._init.stdout.readline() == "ready\n"

    def start(self, script: str, *, user: str = "root", online: bool = False) -> subprocess.Popen[bytes]:
        """Start a shell script. If it is `online`, it has the host's network, from which pip can install."""
        namespaces = f"/proc/{self.pid}/ns"
        command = ["nsenter", f"--mount={namespaces}/mnt", f"--pid={namespaces}/pid_for_children"]
        if not online:
            command.append(f"--net={namespaces}/net")
        command += ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        inherited = {name: value for name, value in os.environ.items() if online and not name.startswith("PYTHON")}
        with (self.directory / f"{len(self._commands)}.log").open("wb") as log:
            process = subprocess.Popen(
                [*command, "bash", "-euo", "pipefail", "-c", script],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=inherited | {"PATH": PATH},
            )  # fmt: skip
        self._commands.append(process)
        return process

    def output(self, process: subprocess.Popen[bytes]) -> str:
        return (self.directory / f"{self._commands.index(process)}.log").read_text()

    def run(self, script: str, *, user: str = "root", online: bool = False) -> str:
        """Run a shell script, which must succeed, and return its output."""
        process = self.start(script, user=user, online=online)
        assert process.wait(COMMAND_S_MAX) == 0, f"{script}\n{self.output(process)}"
        return self.output(process)

    def close(self) -> None:
        """Kill all processes of the machine."""
        if self._init.returncode is None:
            self._init.communicate()
        for process in self._commands:
            process.wait()


class Subnet(ExitStack):
    """Machines with the addresses 10.0.0.x on a private switch."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._count = 0
        self._switch = self.enter_context(closing(Machine(directory / "switch")))
        self._switch.run("ip link add name lan up type bridge")

    def add(self, host: int, image: Path | None = None) -> Machine:
        """Create the machine 10.0.0.`host`, with the files of the closed machine `image` if there is one."""
        self._count += 1
        port = f"port{self._count}"
        machine = self.enter_context(closing(Machine(self._directory / port, image)))
        cable = f"ip link add {port} netns {self._switch.pid} type veth peer name eth0 netns {machine.pid}"
        subprocess.run(cable.split(), check=True)
        self._switch.run(f"ip link set {port} master lan up")
        # A successor keeps the hardware address, which the other machines have cached.
        machine.run(f"ip link set eth0 address 02:00:00:00:00:{host:02x} up; ip address add 10.0.0.{host}/24 dev eth0")
        return machine
