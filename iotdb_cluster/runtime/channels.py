"""The interface through which a link reaches its center: requests and responses of bytes, one at a time."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

LINK_PATH = "/link"  # of the center's web port
LINK_CONTENT_TYPE = "application/x-iotdb-link"  # of requests and responses
REQUEST_BYTES_MAX = 16 * 1024 * 1024
RESPONSE_BYTES_MAX = 4 * 1024 * 1024


class ChannelError(Exception):
    """A request got no valid response, and may or may not have taken effect. The message is for an operator.

    An error that `is_lasting`, such as a wrong password or certificate, will recur until someone corrects its cause.
    """

    def __init__(self, message: str, *, is_lasting: bool = False) -> None:
        super().__init__(message)
        self.is_lasting = is_lasting


class RequestTooLarge(ChannelError):
    """A request has failed, but a smaller one may succeed. The error `is_lasting` if a proxy has refused the size."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """The address of a center and a site's login. Without a `ca_file`, the system's authorities are trusted."""

    url: str
    user: str
    password: str = field(repr=False)
    ca_file: str | None = None
    proxy: str | None = field(default=None, repr=False)


class Channel(Protocol):
    """A connection to a center, which is opened on demand."""

    async def post(self, body: bytes, timeout_ms: float) -> bytes:
        """Send one request, without repeating it, and return the response.

        Raises ChannelError, also if no byte moves in either direction for `timeout_ms`.
        """
        ...

    async def close(self) -> None: ...


def no_channel(endpoint: Endpoint) -> Channel:
    raise ChannelError(f"this process cannot connect to {endpoint.url}", is_lasting=True)
