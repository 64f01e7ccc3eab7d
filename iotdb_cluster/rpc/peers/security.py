"""Mutual authentication of nodes by the cluster secret, which is never sent.

The client's `hello` carries a nonce, and the server responds with its own. The client then sends a second `hello` with
its proof, an HMAC over both nonces and its identity, and the server responds with its own proof. A node without a
secret sends a plain `hello` and responds to any `hello` with an empty body.
"""

from __future__ import annotations

import asyncio
import hmac
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.peers.messages import PeerIdentity, Proof, hello_message
from iotdb_cluster.runtime.tls import Tls
from iotdb_cluster.runtime.world import Network

NONCE_BYTES = 32
_CALLER, _CALLED = b"caller", b"called"  # neither end's proof can serve as the other's
SECRET_MISSING = (
    "this cluster has a secret: copy cluster.secret from the configuration directory of a member, or set "
    "cluster_secret_file to a file that contains it"
)
OWN_USER_ONLY = (
    "this cluster has no secret, so it admits only its own user and root on its own machine: run this as one of them, "
    "or create a secret with `iotdb secret` and restart the nodes with it; see docs/security.md"
)
NO_TLS = (
    "the nodes of this cluster accept only TLS connections: set internal_tls_certificate, internal_tls_key and "
    "internal_tls_ca"
)
SECRET_MISMATCH = (
    "the cluster secret does not match: cluster.secret or cluster_secret_file must have the same content on all nodes"
)


@dataclass(frozen=True, slots=True)
class PeerSecurity:
    """A node's requirements for connections with its peers: the cluster secret, TLS, both or neither.

    With `own_user_only`, the peer must instead be a process of this machine, run by the same user or by root.
    While `optional()` is true, any peer is accepted, so that the secret and TLS can be enabled node by node.
    """

    secret: bytes = b""
    optional: Callable[[], bool] = lambda: False
    tls: Tls | None = None
    own_user_only: bool = False

    def refuses_user(self, network: Network, transport: asyncio.BaseTransport) -> bool:
        """Return whether the other end of a connection must be refused because of its machine or user."""
        return self.own_user_only and not self.optional() and not network.is_own_user(transport)

    def proof(self, role: bytes, identity: PeerIdentity, nonces: bytes) -> bytes:
        return hmac.digest(self.secret, role + nonces + hello_message(identity, 0), "sha256")


NO_SECURITY = PeerSecurity()


class SecretChallenge:
    """The server's side of the authentication handshake on one connection."""

    def __init__(self, security: PeerSecurity, random: random.Random) -> None:
        self._security = security
        self._random = random
        self._nonce = b""

    def respond(self, identity: PeerIdentity, received: Proof) -> tuple[bytes, bool]:
        """Return the response to a `hello`, and whether the client is now authenticated.

        Raises CallerError if the client has no secret or a different one.
        """
        security = self._security
        if not received.nonce:
            raise CallerError(Status.START_UP_ERROR, SECRET_MISSING)
        if not received.proof or not self._nonce:
            self._nonce = self._random.randbytes(NONCE_BYTES)
            return self._nonce, False
        nonces, self._nonce = received.nonce + self._nonce, b""
        if not hmac.compare_digest(received.proof, security.proof(_CALLER, identity, nonces)):
            raise CallerError(Status.START_UP_ERROR, SECRET_MISMATCH)
        return security.proof(_CALLED, identity, nonces), True


async def client_handshake(
    identity: PeerIdentity,
    security: PeerSecurity,
    random: random.Random,
    hello: Callable[[Proof], Awaitable[memoryview]],
) -> None:
    """Run the client's side of the handshake. Raises CallerError if either side is refused.

    `hello` sends one `hello` message and returns the response body.
    """
    if not security.secret:
        await hello(Proof())
        return
    nonce = random.randbytes(NONCE_BYTES)
    server_nonce = bytes(await hello(Proof(nonce)))
    if not server_nonce and security.optional():
        return
    server_proof = b""
    if server_nonce:
        nonces = nonce + server_nonce
        server_proof = bytes(await hello(Proof(nonce, security.proof(_CALLER, identity, nonces))))
    if not server_nonce or not hmac.compare_digest(server_proof, security.proof(_CALLED, identity, nonces)):
        raise CallerError(
            Status.NO_CONNECTION,
            "the peer does not have the cluster secret: restart that node with it too, and until then set "
            "internal_security_optional=true on this one",
        )
