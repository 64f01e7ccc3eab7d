from __future__ import annotations

import asyncio
import random
import struct

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.rpc.codec.frames import HELD_BYTES_MAX, FramedConnection, ReceiveBudget, make_frame

# ruff: noqa: ARG002


class FakeTransport(asyncio.Transport):
    def __init__(self) -> None:
        super().__init__()
        self.aborted = False
        self.reading = True
        self.writes: list[bytes] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.writes.append(bytes(data))

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        return

    def abort(self) -> None:
        self.aborted = True

    def pause_reading(self) -> None:
        self.reading = False

    def resume_reading(self) -> None:
        self.reading = True


class RecordingConnection(FramedConnection):
    """A framed connection that records the frames and protocol violations that it receives."""

    def __init__(self, frame_bytes_max: int = 1000, budget: ReceiveBudget | None = None) -> None:
        self.budget = budget or ReceiveBudget()
        super().__init__(frame_bytes_max, 1000, self.budget)
        self.frames: list[bytes | bytearray] = []
        self.reasons: list[str] = []
        self.fake = FakeTransport()
        self.connection_made(self.fake)

    def frame_received(self, frame: bytes | bytearray) -> None:
        self.frames.append(frame)

    def on_violation(self, reason: str) -> None:
        self.reasons.append(reason)


@settings(max_examples=200, deadline=None)
@given(payloads=st.lists(st.binary(max_size=40), max_size=12), seed=st.integers(0, 10**6))
def test_frames_are_reassembled_from_arbitrary_chunks(payloads: list[bytes], seed: int) -> None:
    rng, connection = random.Random(seed), RecordingConnection()
    data = b"".join(make_frame(payload) for payload in payloads)
    offset = 0
    while offset < len(data):
        stop = offset + rng.choice((1, 2, 3, 5, 20, 60))
        connection.data_received(data[offset:stop])
        offset = stop
    assert [bytes(frame) for frame in connection.frames] == [make_frame(payload) for payload in payloads]
    assert connection.budget.used == 0
    assert connection.received_bytes == len(data)


def test_frame_received_in_one_read_is_not_copied() -> None:
    connection, data = RecordingConnection(), make_frame(b"x" * 500)
    connection.data_received(data)
    assert connection.frames[0] is data


@pytest.mark.parametrize("length", [1001, 2**31 - 1, 2**31, 2**32 - 1])
@pytest.mark.parametrize("cut", [1, 3, 4])
def test_oversized_frame_length_closes_connection(length: int, cut: int) -> None:
    connection = RecordingConnection()
    data = make_frame(b"good") + struct.pack(">I", length) + b"more"
    connection.data_received(data[: 8 + cut])
    connection.data_received(data[8 + cut :])
    assert connection.fake.aborted
    assert [bytes(frame) for frame in connection.frames] == [make_frame(b"good")]
    (reason,) = connection.reasons
    assert str(length if length < 2**31 else length - 2**32) in reason


def test_no_frame_is_delivered_after_connection_ends() -> None:
    class Once(RecordingConnection):
        def frame_received(self, frame: bytes | bytearray) -> None:
            super().frame_received(frame)
            self.end("enough")

    connection = Once()
    connection.data_received(make_frame(b"a") + make_frame(b"b") + b"\0")
    assert len(connection.frames) == 1
    connection = Once()
    connection.data_received(make_frame(b"a")[:3])
    connection.data_received(make_frame(b"a")[3:] + make_frame(b"b"))
    assert len(connection.frames) == 1


def test_incomplete_frames_share_one_memory_budget() -> None:
    budget = ReceiveBudget(1500)
    first, second = RecordingConnection(1000, budget), RecordingConnection(1000, budget)
    first.data_received(make_frame(b"x" * 1000)[:-1])
    second.data_received(make_frame(b"x" * 1000)[:-1])
    assert not first.fake.aborted
    assert second.fake.aborted
    second.connection_lost(None)
    assert budget.used == 1003
    first.data_received(b"x")
    assert (budget.used, len(first.frames)) == (0, 1)


async def test_drain_waits_until_writing_resumes_or_connection_is_lost() -> None:
    connection = RecordingConnection()
    await connection.drain()
    connection.pause_writing()
    connection.pause_writing()
    waiting = asyncio.create_task(connection.drain())
    await asyncio.sleep(0)
    assert not waiting.done()
    connection.resume_writing()
    await waiting
    connection.pause_writing()
    waiting = asyncio.create_task(connection.drain())
    await asyncio.sleep(0)
    connection.connection_lost(None)
    await waiting


def test_pause_and_resume_control_transport_reading() -> None:
    connection = RecordingConnection()
    connection.pause()
    assert not connection.fake.reading
    connection.resume()
    assert connection.fake.reading


async def test_small_frames_are_coalesced_and_keep_their_order() -> None:
    connection, large = RecordingConnection(), bytes(HELD_BYTES_MAX)
    writes = connection.fake.writes
    connection.send_soon(b"a")
    connection.send_soon(b"b", b"c")
    assert not writes
    await asyncio.sleep(0)
    assert writes == [make_frame(b"a") + make_frame(b"bc")]
    connection.send_soon(b"d")
    connection.send(b"e")
    connection.send_soon(b"f")
    connection.send_soon(large)
    assert writes[1:] == [make_frame(b"d"), make_frame(b"e"), make_frame(b"f"), make_frame(large)]
    connection.send_soon(b"g")
    connection.end("closed before the next turn")
    await asyncio.sleep(0)
    assert len(writes) == 5
    assert connection.sent_bytes == sum(map(len, writes))
