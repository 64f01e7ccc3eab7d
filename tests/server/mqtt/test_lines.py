"""Tests which MQTT messages count as line protocol, and which of those may be written concurrently."""

import pytest

from iotdb_cluster.server.mqtt.ingest import independent_runs, is_line_protocol
from iotdb_cluster.server.mqtt.packets import Publish


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32-be"])
def test_json_is_never_line_protocol(encoding: str) -> None:
    assert not is_line_protocol(' {"values": ["a b=1"]}'.encode(encoding))


@pytest.mark.parametrize(
    ("second", "lengths"),
    [
        (b"m,a=1,b=2 v=2 18", [3]),
        (b"m,a=1,b=3 v=2 17", [3]),
        (b"m,b=2,a=1 v=2 17", [1, 2]),
        (b"n v=1 5\r\nm,a=1,b=2 v=2 17000\n", [1, 2]),
        (b"other v=2", [2, 1]),
        (b'm,a=1,b=2 s="x 1\ny z" 17', [1, 1, 1]),
        (b"m,a=x\\ y v=1 17", [1, 1, 1]),
    ],
)
def test_messages_that_may_share_a_row_are_written_in_order(second: bytes, lengths: list[int]) -> None:
    messages = [Publish(1, 1, "db", payload) for payload in (b"m,a=1,b=2 v=1 17", second, b"other v=1")]
    assert list(map(len, independent_runs(messages))) == lengths
