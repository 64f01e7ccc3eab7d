"""How two nodes show each other that they know the cluster's secret, which is never sent.

The caller's `hello` carries a nonce, and is answered with another one. The caller says `hello` again with its proof, an
HMAC with the secret over both nonces and what it says of itself; the answer is the proof of the node that was called.
A node without the secret sends the plain `hello`, and answers it with nothing.
"""

from __future__ import annotations

import hmac
import random
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.rpc.peer_messages import PeerIdentity, Proof, hello_message
from iotdb_cluster.runtime.tls import Tls

NONCE_BYTES = 32
_CALLER, _CALLED = b"caller", b"called"  # neither end's proof can serve as the other's
LACKS = "this cluster has a secret: set cluster_secret_file to a file that contains it, as on its other nodes"
NO_TLS = (
    "the nodes of this cluster accept only TLS connections: set internal_tls_certificate, internal_tls_key and "
    "internal_tls_ca"
)
DIFFERS = "the cluster secret does not match: cluster_secret_file must have the same content on all nodes"


@dataclass(frozen=True, slots=True)
class PeerSecurity:
    """What a node demands of connections with others: a secret that they know, TLS, or nothing.

    While `optional()` those are taken too that lack it: it is being introduced, node by node.
    """

    secret: bytes = b""
    optional: Callable[[], bool] = lambda: False
    tls: Tls | None = None

    def proof(self, role: bytes, identity: PeerIdentity, nonces: bytes) -> bytes:
        return hmac.digest(self.secret, role + nonces + hello_message(identity, 0), "sha256")


OPEN = PeerSecurity()


class Examination:
    """One connection, as the node sees it that was called."""

    def __init__(self, security: PeerSecurity, random: random.Random) -> None:
        self._security = security
        self._random = random
        self._nonce = b""

    def answer(self, identity: PeerIdentity, given: Proof) -> tuple[bytes, bool]:
        """What to answer, and whether the caller has proved itself; it is no member before. Raises CallerError."""
        security = self._security
        if not given.nonce:
            raise CallerError(Status.START_UP_ERROR, LACKS)
        if not given.proof or not self._nonce:
            self._nonce = self._random.randbytes(NONCE_BYTES)
            return self._nonce, False
        nonces, self._nonce = given.nonce + self._nonce, b""
        if not hmac.compare_digest(given.proof, security.proof(_CALLER, identity, nonces)):
            raise CallerError(Status.START_UP_ERROR, DIFFERS)
        return security.proof(_CALLED, identity, nonces), True


async def introduce(
    identity: PeerIdentity,
    security: PeerSecurity,
    random: random.Random,
    hello: Callable[[Proof], Awaitable[memoryview]],
) -> None:
    """Begin a connection by `hello`, which returns the answer's body. Raises CallerError where one end is refused."""
    if not security.secret:
        await hello(Proof())
        return
    nonce = random.randbytes(NONCE_BYTES)
    theirs = bytes(await hello(Proof(nonce)))
    if not theirs and security.optional():
        return
    answer = b""
    if theirs:
        nonces = nonce + theirs
        answer = bytes(await hello(Proof(nonce, security.proof(_CALLER, identity, nonces))))
    if not theirs or not hmac.compare_digest(answer, security.proof(_CALLED, identity, nonces)):
        raise CallerError(
            Status.NO_CONNECTION, "it does not have the cluster secret: set cluster_secret_file on that node too"
        )
