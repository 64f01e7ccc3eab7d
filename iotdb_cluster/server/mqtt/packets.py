"""Decodes the packets that a publishing client sends, and encodes the server's responses."""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import Enum, IntEnum

import msgspec

from iotdb_cluster.common.time_units import DAY_S

OVERSIZED_START_BYTES = 32 * 1024  # of a message above the limit; the rest is dropped as it arrives


class Version(IntEnum):
    """The MQTT versions, by protocol level."""

    V3_1 = 3
    V3_1_1 = 4
    V5 = 5


class PacketType(IntEnum):
    """The MQTT packet types."""

    CONNECT = 1
    CONNACK = 2
    PUBLISH = 3
    PUBACK = 4
    PUBREC = 5
    PUBREL = 6
    PUBCOMP = 7
    SUBSCRIBE = 8
    SUBACK = 9
    UNSUBSCRIBE = 10
    UNSUBACK = 11
    PINGREQ = 12
    PINGRESP = 13
    DISCONNECT = 14


class Reason(IntEnum):
    """The MQTT 5 reason codes that the server sends."""

    SUCCESS = 0x00
    MALFORMED_PACKET = 0x81
    PROTOCOL_ERROR = 0x82
    UNSUPPORTED_VERSION = 0x84
    INVALID_CLIENT_ID = 0x85
    BAD_CREDENTIALS = 0x86
    NOT_AUTHORIZED = 0x87
    SERVER_UNAVAILABLE = 0x88
    SERVER_BUSY = 0x89
    SERVER_SHUTTING_DOWN = 0x8B
    BAD_AUTHENTICATION_METHOD = 0x8C
    KEEP_ALIVE_TIMEOUT = 0x8D
    SESSION_TAKEN_OVER = 0x8E
    PACKET_TOO_LARGE = 0x95
    QUOTA_EXCEEDED = 0x97
    INVALID_PAYLOAD = 0x99


# The CONNACK return codes of 3.1 and 3.1.1. For any other failure these versions close the connection without one.
_RETURN_CODES = {
    Reason.SUCCESS: 0,
    Reason.UNSUPPORTED_VERSION: 1,
    Reason.INVALID_CLIENT_ID: 2,
    Reason.SERVER_UNAVAILABLE: 3,
    Reason.BAD_CREDENTIALS: 5,
    Reason.NOT_AUTHORIZED: 5,
}
_PROTOCOL_NAMES = {Version.V3_1: "MQIsdp", Version.V3_1_1: "MQTT", Version.V5: "MQTT"}
_FIXED_FLAGS = {
    PacketType.CONNECT: 0,
    PacketType.PUBREL: 2,
    PacketType.SUBSCRIBE: 2,
    PacketType.UNSUBSCRIBE: 2,
    PacketType.PINGREQ: 0,
    PacketType.DISCONNECT: 0,
}
_DUPLICATE = 0x08
_RETAIN = 0x01
_BRIDGE_BIT = 0x80  # Mosquitto sets it in the protocol level of a bridge, before MQTT 5
BRIDGE_STATE_PREFIX = "$SYS/broker/connection/"  # of the topic on which a bridge announces that it is connected
SESSION_EXPIRY_S_MAX = 30 * DAY_S  # also that of persistent sessions before MQTT 5, which cannot choose one


class _PropertyType(Enum):
    BYTE = 1
    SHORT = 2
    INTEGER = 4
    VARIABLE = "variable"
    BYTES = "bytes"
    STRING = "string"
    PAIR = "pair"


# The MQTT 5 properties that a client may send, by identifier.
_SESSION_EXPIRY, _ASSIGNED_ID, _AUTHENTICATION_METHOD = 0x11, 0x12, 0x15
_TOPIC_ALIAS, _USER_PROPERTY, _MAXIMUM_PACKET_SIZE = 0x23, 0x26, 0x27
_SUBSCRIPTION_ID, _REASON_STRING = 0x0B, 0x1F
_PROPERTY_TYPES = {
    **dict.fromkeys((0x01, 0x17, 0x19), _PropertyType.BYTE),
    **dict.fromkeys((0x21, 0x22, _TOPIC_ALIAS), _PropertyType.SHORT),
    **dict.fromkeys((0x02, _SESSION_EXPIRY, 0x18, _MAXIMUM_PACKET_SIZE), _PropertyType.INTEGER),
    **dict.fromkeys((0x09, 0x16), _PropertyType.BYTES),
    **dict.fromkeys((0x03, 0x08, _AUTHENTICATION_METHOD, 0x1C, 0x1F), _PropertyType.STRING),
    _SUBSCRIPTION_ID: _PropertyType.VARIABLE,
    _USER_PROPERTY: _PropertyType.PAIR,
}


class ProtocolError(Exception):
    """An error that closes the connection. `reason` is sent to MQTT 5 clients."""

    def __init__(self, reason: Reason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


def _malformed(message: str) -> ProtocolError:
    return ProtocolError(Reason.MALFORMED_PACKET, message)


class Packet(msgspec.Struct, frozen=True, gc=False):
    """A packet whose body is not decoded yet. `skipped_bytes` were dropped from the end of an oversized one."""

    kind: int
    flags: int
    body: bytes
    skipped_bytes: int = 0


@dataclass(frozen=True, slots=True)
class Connect:
    """A decoded CONNECT packet.

    If `resumes`, the client continues an earlier session. The session outlives this connection by `expiry_s`.
    If `is_bridge`, the client is a broker that forwards the messages of many devices.
    """

    client_id: str
    user: str
    password: str
    keep_alive_s: int
    resumes: bool
    expiry_s: int
    is_bridge: bool = False
    packet_bytes_max: float = math.inf  # that the client accepts


class Publish(msgspec.Struct, frozen=True, gc=False):
    """A decoded PUBLISH packet. `packet_id` is 0 for QoS 0. With a `defect`, the payload may be cut off."""

    qos: int
    packet_id: int
    topic: str
    payload: bytes
    is_retained: bool = False
    is_resent: bool = False
    defect: str = ""  # why the message can never be stored


class _Reader:
    """Reads the fields of a packet body in order."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._offset = 0

    @property
    def at_end(self) -> bool:
        return self._offset == len(self._data)

    def take(self, count: int) -> bytes:
        start, self._offset = self._offset, self._offset + count
        if self._offset > len(self._data):
            raise _malformed("a packet ends within a field")
        return self._data[start : self._offset]

    def rest(self) -> bytes:
        return self.take(len(self._data) - self._offset)

    def number(self, size: int) -> int:
        return int.from_bytes(self.take(size))

    def packet_id(self) -> int:
        packet_id = self.number(2)
        if not packet_id:
            raise ProtocolError(Reason.PROTOCOL_ERROR, "the packet identifier is 0")
        return packet_id

    def binary(self) -> bytes:
        return self.take(self.number(2))

    def string(self) -> str:
        return _decode_string(self.binary())

    def properties(self, version: Version) -> dict[int, int]:
        """Read a property list, which only MQTT 5 has. Values other than numbers are returned as 0."""
        if version is not Version.V5:
            return {}
        reader, values = _Reader(self.take(self._variable_number())), dict[int, int]()
        while not reader.at_end:
            key = reader.number(1)
            if key not in _PROPERTY_TYPES or (key in values and key != _USER_PROPERTY):
                raise _malformed(f"property {key} is not allowed here")
            values[key] = reader._property(_PROPERTY_TYPES[key])
        return values

    def _variable_number(self) -> int:
        number = _read_length(self._data, self._offset)
        if number is None:
            raise _malformed("a packet ends within a field")
        value, self._offset = number
        return value

    def _property(self, kind: _PropertyType) -> int:
        if kind is _PropertyType.VARIABLE:
            return self._variable_number()
        if isinstance(kind.value, int):
            return self.number(kind.value)
        if kind is _PropertyType.BYTES:
            self.binary()
        else:
            for _ in range(2 if kind is _PropertyType.PAIR else 1):
                self.string()
        return 0


def _decode_string(data: bytes) -> str:
    try:
        text = data.decode()
    except UnicodeDecodeError:
        raise _malformed("a topic or another string is not valid UTF-8") from None
    if "\0" in text:
        raise _malformed("a topic or another string contains U+0000")
    return text


def _read_length(data: bytes | bytearray, offset: int) -> tuple[int, int] | None:
    """Return a variable byte integer and the offset after it, or None if it is incomplete."""
    value = 0
    for index, byte in enumerate(data[offset : offset + 4]):
        value |= (byte & 0x7F) << 7 * index
        if byte < 0x80:
            return value, offset + index + 1
    if len(data) - offset >= 4:
        raise _malformed("a length has more than four bytes")
    return None


def _body_span(buffer: bytearray, body_bytes_max: int) -> tuple[int, int] | None:
    """Return the start and end of the first packet's body, or None if the packet is incomplete or oversized."""
    length = _read_length(buffer, 1)
    if length is None:
        return None
    size, start = length
    return (start, start + size) if size <= body_bytes_max and len(buffer) >= start + size else None


def take_oversized(buffer: bytearray, body_bytes_max: int, *, may_publish: bool) -> Packet | None:
    """Remove the start of an oversized PUBLISH from the buffer, and return it once it is complete.

    The caller must drop the packet's `skipped_bytes`. Raises ProtocolError for any other oversized packet.
    """
    size, start = _read_length(buffer, 1) or (0, 0)
    if size <= body_bytes_max:
        return None
    if not may_publish or buffer[0] >> 4 != PacketType.PUBLISH:
        raise ProtocolError(Reason.PACKET_TOO_LARGE, f"a packet of {size} bytes exceeds mqtt_max_message_size")
    kept = 2 + int.from_bytes(buffer[start : start + 2]) + 2 + OVERSIZED_START_BYTES
    if len(buffer) < start + kept:
        return None
    packet = Packet(PacketType.PUBLISH, buffer[0] & 0x0F, bytes(buffer[start : start + kept]), size - kept)
    del buffer[: start + kept]
    return packet


def has_packet(buffer: bytearray, body_bytes_max: int) -> bool:
    return bool(buffer and _body_span(buffer, body_bytes_max))


def take_packet(buffer: bytearray, body_bytes_max: int) -> Packet | None:
    """Remove the first packet from the buffer and return it, or None if it is incomplete or oversized."""
    if not buffer or (span := _body_span(buffer, body_bytes_max)) is None:
        return None
    start, end = span
    packet = Packet(buffer[0] >> 4, buffer[0] & 0x0F, bytes(buffer[start:end]))
    del buffer[:end]
    return packet


def peek_packets(buffer: bytearray, offset: int, packets_max: int) -> tuple[bytearray, int]:
    """Return the first byte of each complete packet from `offset` on, and the offset after the last one."""
    first_bytes = bytearray()
    for _ in range(packets_max):
        try:
            length = _read_length(buffer, offset + 1)
        except ProtocolError:  # it is raised again when this packet's turn comes
            break
        if length is None or sum(length) > len(buffer):
            break
        first_bytes.append(buffer[offset])
        offset = sum(length)
    return first_bytes, offset


def count_unrepeatable(buffer: bytearray) -> int:
    """Return the number of QoS 0 messages in the buffer."""
    first_bytes, _ = peek_packets(buffer, 0, len(buffer))
    return first_bytes.count(PacketType.PUBLISH << 4) + first_bytes.count(PacketType.PUBLISH << 4 | _RETAIN)


def check_header(packet: Packet, version: Version) -> None:
    """Raise ProtocolError for a packet that a client never sends to a server without subscriptions."""
    if packet.kind == PacketType.PUBLISH:
        return
    if packet.kind not in _FIXED_FLAGS:
        raise ProtocolError(Reason.PROTOCOL_ERROR, f"unexpected packet of type {packet.kind}")
    # 3.1 does not reserve the flags: it sets DUP on any packet that it sends again.
    if version is not Version.V3_1 and packet.flags != _FIXED_FLAGS[PacketType(packet.kind)]:
        raise _malformed(f"a {PacketType(packet.kind).name} packet has the flags {packet.flags}")
    if packet.body and (
        packet.kind == PacketType.PINGREQ or (packet.kind == PacketType.DISCONNECT and version < Version.V5)
    ):
        raise _malformed(f"a {PacketType(packet.kind).name} packet has a body")


def read_version(packet: Packet) -> Version:
    """Return the protocol version of a connection's first packet."""
    reader = _Reader(packet.body)
    if packet.kind != PacketType.CONNECT or (name := reader.string()) not in _PROTOCOL_NAMES.values():
        raise ProtocolError(Reason.PROTOCOL_ERROR, "the first packet is not an MQTT CONNECT")
    level = reader.number(1)
    for version, expected in _PROTOCOL_NAMES.items():
        if (version, expected) == (level & ~_BRIDGE_BIT, name):
            return version
    raise ProtocolError(Reason.UNSUPPORTED_VERSION, f"protocol level {level} is not supported")


def read_connect(packet: Packet, version: Version) -> Connect:
    """Decode CONNECT. A will message is validated and dropped, because nothing can subscribe to it."""
    reader = _Reader(packet.body)
    reader.take(len(_PROTOCOL_NAMES[version]) + 2)
    is_bridge = bool(reader.number(1) & _BRIDGE_BIT)
    flags, keep_alive_s = reader.number(1), reader.number(2)
    has_user, has_password, has_will, clean = (bool(flags & bit) for bit in (0x80, 0x40, 0x04, 0x02))
    will_is_valid = flags & 0x18 != 0x18 if has_will else not flags & 0x38
    if version is not Version.V3_1 and (flags & 0x01 or not will_is_valid):
        raise _malformed(f"CONNECT has the invalid flags {flags:#04x}")
    if version is Version.V3_1_1 and has_password and not has_user:
        raise _malformed("CONNECT has a password but no user name")
    properties, client_id = reader.properties(version), reader.string()
    if has_will:
        reader.properties(version)
        is_bridge |= reader.string().startswith(BRIDGE_STATE_PREFIX)
        reader.binary()
    optional = version is Version.V3_1  # there the packet length takes precedence over the flags
    user = reader.string() if has_user and not (optional and reader.at_end) else ""
    password = reader.binary() if has_password and not (optional and reader.at_end) else b""
    if not reader.at_end:
        raise _malformed("CONNECT has bytes after its last field")
    if _AUTHENTICATION_METHOD in properties:
        raise ProtocolError(Reason.BAD_AUTHENTICATION_METHOD, "only user names and passwords are supported")
    if not client_id and (version is Version.V3_1 or (version is Version.V3_1_1 and not clean)):
        raise ProtocolError(Reason.INVALID_CLIENT_ID, "the client identifier is empty")
    expiry_s = properties.get(_SESSION_EXPIRY, 0 if clean or version is Version.V5 else SESSION_EXPIRY_S_MAX)
    text, bytes_max = password.decode(errors="replace"), properties.get(_MAXIMUM_PACKET_SIZE, math.inf)
    return Connect(client_id, user, text, keep_alive_s, not clean, expiry_s, is_bridge, bytes_max)


def read_publish(packet: Packet, version: Version, payload_bytes_max: float = math.inf) -> Publish:
    """Decode PUBLISH. Raises ProtocolError only if the packet cannot be acknowledged.

    The specifications also close the connection for other defects, but the client would then resend the message
    forever, and never get to its later ones.
    """
    qos = packet.flags >> 1 & 3
    if qos == 3 or (not qos and packet.flags & _DUPLICATE and version is not Version.V3_1):
        raise _malformed(f"PUBLISH has the invalid flags {packet.flags}")
    reader = _Reader(packet.body)
    name = reader.binary()
    packet_id = reader.packet_id() if qos else 0
    payload = None
    try:
        properties = reader.properties(version)
        payload = reader.rest()
        topic = _decode_string(name)
        if _TOPIC_ALIAS in properties:
            raise _malformed("topic aliases are not supported")
        if not topic or "#" in topic or "+" in topic:
            raise _malformed("the topic of a message must not be empty or contain # or +")
        if (size := len(payload) + packet.skipped_bytes) > payload_bytes_max:
            raise _malformed(f"a message of {size} bytes exceeds mqtt_max_message_size: split it, or raise that key")
    except ProtocolError as error:
        topic = name.decode(errors="replace")
        if payload is None:  # it is unknown where the properties end
            payload = packet.body[2 + len(name) + (2 if qos else 0) :]
        return Publish(qos, packet_id, topic, payload, is_resent=packet.flags & _DUPLICATE != 0, defect=str(error))
    return Publish(qos, packet_id, topic, payload, packet.flags & _RETAIN != 0, packet.flags & _DUPLICATE != 0)


def read_disconnect(packet: Packet, version: Version) -> int | None:
    """Return the Session Expiry Interval of DISCONNECT, if it has one."""
    reader = _Reader(packet.body[1:])
    return None if reader.at_end else reader.properties(version).get(_SESSION_EXPIRY)


def read_release(packet: Packet, version: Version) -> int:
    """Return the packet identifier of PUBREL."""
    reader = _Reader(packet.body)
    packet_id = reader.packet_id()
    if version < Version.V5 and not reader.at_end:
        raise _malformed("PUBREL has bytes after its packet identifier")
    return packet_id


def _with_length(body: bytes) -> bytes:
    head, size = bytearray(), len(body)
    while size >= 0x80:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    return bytes([*head, size]) + body


def _encode_packet(kind: PacketType, body: bytes = b"") -> bytes:
    return bytes([kind << 4]) + _with_length(body)


PINGRESP = _encode_packet(PacketType.PINGRESP)


def accept(version: Version, session_present: bool, packet_bytes_max: int, assigned_id: str, expiry_s: int) -> bytes:
    """Encode a successful CONNACK. It shortens a requested session expiry interval that exceeds the limit."""
    body = bytes([session_present and version is not Version.V3_1, Reason.SUCCESS])
    if version is Version.V5:
        properties = bytes([_MAXIMUM_PACKET_SIZE]) + min(packet_bytes_max, 0xFFFF_FFFF).to_bytes(4)
        if expiry_s > SESSION_EXPIRY_S_MAX:
            properties += bytes([_SESSION_EXPIRY]) + SESSION_EXPIRY_S_MAX.to_bytes(4)
        if assigned_id:
            properties += bytes([_ASSIGNED_ID]) + len(assigned_id).to_bytes(2) + assigned_id.encode()
        body += bytes([len(properties)]) + properties
    return _encode_packet(PacketType.CONNACK, body)


def refuse(version: Version, reason: Reason, explanation: str = "", packet_bytes_max: float = math.inf) -> bytes:
    """Encode the CONNACK that refuses a connection. Empty if the version has no return code for the reason.

    Only MQTT 5 can carry the `explanation`, and only if the packet stays within the client's limit.
    """
    if version is Version.V5:
        text = explanation.encode()
        properties = bytes([_REASON_STRING]) + len(text).to_bytes(2) + text if text else b""
        packet = _encode_packet(PacketType.CONNACK, bytes([0, reason]) + _with_length(properties))
        return refuse(version, reason) if text and len(packet) > packet_bytes_max else packet
    return _encode_packet(PacketType.CONNACK, bytes([0, _RETURN_CODES[reason]])) if reason in _RETURN_CODES else b""


def disconnect(version: Version, reason: Reason) -> bytes:
    """Encode the server's DISCONNECT. Empty before MQTT 5."""
    return _encode_packet(PacketType.DISCONNECT, bytes([reason, 0])) if version is Version.V5 else b""


def acknowledge(version: Version, kind: PacketType, packet_id: int, reason: Reason = Reason.SUCCESS) -> bytes:
    """Encode PUBACK, PUBREC or PUBCOMP. Only MQTT 5 can carry the reason."""
    if reason and version is Version.V5:
        return _encode_packet(kind, packet_id.to_bytes(2) + bytes([reason]))
    return bytes((kind << 4, 2, packet_id >> 8, packet_id & 0xFF))


def acknowledge_subscription(packet: Packet, version: Version) -> bytes:
    """Encode the response to SUBSCRIBE or UNSUBSCRIBE.

    Every subscription is granted as requested, although it never delivers anything: some clients exit otherwise.
    """
    reader = _Reader(packet.body)
    subscribes = packet.kind == PacketType.SUBSCRIBE
    head = reader.packet_id().to_bytes(2) + (b"\0" if version is Version.V5 else b"")
    reader.properties(version)
    granted = bytearray()
    while not reader.at_end or not granted:
        topic_filter, options = reader.string(), reader.number(1) if subscribes else 0
        if not topic_filter or options & 3 == 3 or options & (0xC0 if version is Version.V5 else 0xFC):
            raise _malformed("a topic filter is empty or has invalid options")
        granted.append(options & 3)
    if subscribes:
        return _encode_packet(PacketType.SUBACK, head + granted)
    return _encode_packet(PacketType.UNSUBACK, head + (bytes(len(granted)) if version is Version.V5 else b""))
