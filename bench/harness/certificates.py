"""Certificates for nodes that serve TLS on loopback."""

from __future__ import annotations

import subprocess
from pathlib import Path


def make_certificate(directory: Path) -> dict[str, Path]:
    """Create a self-signed certificate for 127.0.0.1, and return the configuration keys that install it."""
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 30 -subj /CN=center "
        "-addext subjectAltName=IP:127.0.0.1 -keyout center.key -out center.pem"
    )
    subprocess.run(command.split(), cwd=directory, check=True, capture_output=True)
    return {"rpc_tls_certificate": directory / "center.pem", "rpc_tls_key": directory / "center.key"}
