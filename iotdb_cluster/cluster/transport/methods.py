"""Declares calls between nodes, and encodes their requests and responses.

A body is a packed message (`packing`): JSON, followed by the buffers if the type is a `WithBuffers`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, ClassVar

import msgspec

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import Buffer, join, split
from iotdb_cluster.meta import Features


class PeerMessage(msgspec.Struct, frozen=True):
    """The base class of requests and responses that are encoded as a JSON object."""


class WithBuffers(msgspec.Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The base class of messages with binary buffers after the JSON object.

    Defaults are omitted on the wire, so fields that the first release has must not have defaults.
    """

    buffers: Sequence[Any] = msgspec.field(default_factory=list)  # the items are `Buffer`s


class PeerMethod[RequestT, ResponseT]:
    """The declaration of a call between nodes: its name, request type and response type.

    The type `memoryview` means raw bytes, and `object` means any JSON value.
    """

    __slots__ = ("_request_decoder", "_response_decoder", "name", "needs")
    names: ClassVar[set[str]] = set()  # the names of all methods
    reads: ClassVar[set[str]] = set()  # the methods that are cancelled when the caller stops waiting

    def __init__(
        self,
        name: str,
        request: type[RequestT],
        response: type[ResponseT],
        *,
        read: bool = False,
        needs: Callable[[Features], bool] | None = None,
    ) -> None:
        """Declare and register a method. `name` is sent on the wire; `read` marks a read-only call that may be slow.

        `needs` selects the feature that the receiver must support; other nodes are not called.
        """
        self.needs = needs
        self.name = name
        self.names.add(name)
        if read:
            self.reads.add(name)
        self._request_decoder = _Decoder(request)
        self._response_decoder = _Decoder(response)

    def __str__(self) -> str:
        return repr(self.name)

    def decode_request(self, body: memoryview) -> Any:
        """Decode a request for this method. Raises CorruptData if it is invalid."""
        return self._request_decoder.read(body)

    def decode_response(self, body: memoryview) -> ResponseT:
        """Decode a response of this method. Raises CorruptData if it is invalid."""
        response: ResponseT = self._response_decoder.read(body)
        return response


class _Decoder:
    """A decoder for the requests or responses of one type."""

    __slots__ = ("_has_buffers", "_json", "_name")

    def __init__(self, kind: type) -> None:
        self._name = kind.__name__
        self._has_buffers = isinstance(kind, type) and issubclass(kind, WithBuffers)
        self._json = None if kind is memoryview else msgspec.json.Decoder(Any if kind is object else kind)

    def read(self, body: memoryview) -> Any:
        if self._json is None:
            return body
        text, buffers = split(body)
        try:
            value = self._json.decode(text)
        except msgspec.MsgspecError as error:
            raise CorruptData(f"a message from another node is not a valid {self._name}: {error}") from None
        return msgspec.structs.replace(value, buffers=buffers) if self._has_buffers else value


def encode_body(value: Any) -> Buffer:
    """Encode a request or response. Bytes are returned unchanged."""
    if isinstance(value, bytes | memoryview):
        return value
    if isinstance(value, WithBuffers) and value.buffers:
        return join(msgspec.json.encode(msgspec.structs.replace(value, buffers=[])), value.buffers)
    return join(msgspec.json.encode(value))
