"""Suggests the port of a node in the current directory when a default port refuses the connection."""

from __future__ import annotations

from pathlib import Path

from iotdb_cluster.common.addresses import normalize_host
from iotdb_cluster.server.command_names import name_of
from iotdb_cluster.server.exit_codes import CommandFailed
from iotdb_cluster.server.homes import DATA, DEMO_DATA, REMOVED_FILE, running_node

DEFAULT_PORTS = {"cluster_rpc_port": 55_560, "nodetool_port": 31_999}  # by configuration key
_STARTED_BY = {DATA: "start", DEMO_DATA: "demo"}


def with_port_hint(error: Exception, host: str, port: int) -> str:
    """Return the message of a connection error, followed by a hint if the current directory offers one."""
    key = next((key for key, default in DEFAULT_PORTS.items() if default == port), None)
    if key is None or not isinstance(error, ConnectionRefusedError):
        return str(error)
    from iotdb_cluster.cluster.config import BadConfiguration, is_loopback  # slow to load, and rarely needed

    try:
        hint = _hint(key) if is_loopback(normalize_host(host)) else ""
    except (OSError, BadConfiguration, CommandFailed) as reason:
        hint = f"the node in this directory may use another port, but {reason}"
    return f"{error}; {hint}" if hint else str(error)


def _hint(key: str) -> str:
    """Return a hint about the port of a node in the current directory, preferring a running node."""
    default = str(DEFAULT_PORTS[key])
    nodes = [(directory, home) for directory in _STARTED_BY for home in _node_directories(Path(directory))]
    running = [
        (directory, _configured_port(home, key, pid)) for directory, home in nodes if (pid := running_node(home))
    ]
    for directory, port in running:
        if port != default:
            return f"the node in ./{directory} uses port {port}: add -p {port}"
    if running:
        return f"the node in ./{running[0][0]} is running but is not listening on that port yet"
    if not nodes:
        return ""
    directory, home = nodes[0]
    port = _configured_port(home, key, None)
    start = name_of("node" if home == Path(directory) else _STARTED_BY[directory])
    return f"the node in ./{directory} is not running: run `{start}`" + (f", then add -p {port}" * (port != default))


def _node_directories(directory: Path) -> list[Path]:
    """Return the node directories of a local cluster, or the directory itself if `iotdb node` has used it."""
    members = [conf.parent for conf in sorted(directory.glob("node*/conf"))]
    if members:
        return [home for home in members if not (home / REMOVED_FILE).exists()]
    return [directory] if (directory / "data").is_dir() else []


def _configured_port(home: Path, key: str, pid: int | None) -> str:
    """Return a port of a node: from its command line if it runs, otherwise from its property files."""
    from iotdb_cluster.cluster.config.property_files import parse_properties
    from iotdb_cluster.server.arguments import read_property_files

    command_line = Path(f"/proc/{pid}/cmdline")
    arguments = command_line.read_text(errors="replace").split("\0") if pid and command_line.exists() else []
    if f"-{key}" in arguments[:-1]:
        return arguments[arguments.index(f"-{key}") + 1]
    values = {
        name: value for file in read_property_files(home / "conf") for _, name, value in parse_properties(file.text)
    }
    return values.get(key) or str(DEFAULT_PORTS[key])
