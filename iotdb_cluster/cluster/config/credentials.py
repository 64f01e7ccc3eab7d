"""What the files hold that the configuration names: it is never logged, and never leaves the node."""

from __future__ import annotations

from dataclasses import dataclass

from iotdb_cluster.runtime.tls import Tls


@dataclass(frozen=True, slots=True, repr=False)
class Credentials:
    """`cluster_secret`: what nodes must know to talk to each other. Empty and None: not configured."""

    cluster_secret: bytes = b""
    internal_tls: Tls | None = None
    client_tls: Tls | None = None

    def renew_certificates(self, new: Credentials) -> None:
        """New connections use the certificates that were read again."""
        for mine, read in ((self.internal_tls, new.internal_tls), (self.client_tls, new.client_tls)):
            if mine is not None and read is not None:
                mine.renew(read)
