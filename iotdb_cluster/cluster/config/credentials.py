"""The secret and certificates from the files that the configuration names. They are never logged or shared."""

from __future__ import annotations

from dataclasses import dataclass

from iotdb_cluster.runtime.tls import Tls


@dataclass(frozen=True, slots=True, repr=False)
class Credentials:
    """The shared secret that authenticates nodes to each other, and the TLS settings; empty or None if unset."""

    cluster_secret: bytes = b""
    internal_tls: Tls | None = None
    client_tls: Tls | None = None

    def renew_certificates(self, new: Credentials) -> None:
        """Use the certificates of `new` for all future connections."""
        for current, reloaded in ((self.internal_tls, new.internal_tls), (self.client_tls, new.client_tls)):
            if current is not None and reloaded is not None:
                current.renew(reloaded)
