"""The commands and environment variables that start other databases on loopback."""

from __future__ import annotations

import socket

Command = tuple[list[str], dict[str, str]]


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


def victoria_command(directory: str, port: int) -> Command:
    flags = {"storageDataPath": directory, "httpListenAddr": f"127.0.0.1:{port}", "retentionPeriod": "100y"}
    return ["victoria-metrics", *(f"-{name}={value}" for name, value in flags.items()), "-search.latencyOffset=0s"], {}


def questdb_command(jar: str, directory: str, port: int) -> Command:
    variables = {
        "QDB_HTTP_BIND_TO": f"127.0.0.1:{port}",
        "QDB_HTTP_MIN_ENABLED": "false",
        "QDB_PG_ENABLED": "false",
        "QDB_LINE_TCP_ENABLED": "false",
        "QDB_TELEMETRY_ENABLED": "false",
    }
    return ["java", "-p", jar, "-m", "io.questdb/io.questdb.ServerMain", "-d", directory], variables
