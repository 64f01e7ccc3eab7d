"""The log entries of cluster level 4, byte for byte: nodes replay them after an upgrade."""

from iotdb_cluster.common.request_ids import NO_REQUEST
from iotdb_cluster.data.entries import EntryHeader, ExpirePaths, encode
from iotdb_cluster.meta import command_codec, commands
from tests.data.decoding import decode


def test_expire_paths_entry_keeps_its_level_4_encoding() -> None:
    body = ExpirePaths("a.+", -7, (-1, 3))
    entry = encode(EntryHeader(NO_REQUEST), body)
    assert entry == b"\x01\x14" + bytes(54) + b'\x01\0\0\0\x31{"before":-7,"partitions":[-1,3],"pattern":"a.+"}'
    assert decode(entry).body == body


def test_restore_commands_keep_their_level_4_encoding() -> None:
    assert [
        command_codec.encode(command, NO_REQUEST)[5:]
        for command in (
            commands.BeginRestore("b"),
            commands.RestoreItems(4, {"TTL rule": {"root.**": 5}}),
            commands.FinishRestore(4),
        )
    ] == [
        b'{"backup":"b","kind":"begin_restore","request":[0,0,0,0],"v":1}',
        b'{"attempt":4,"items":{"TTL rule":{"root.**":5}},"kind":"restore_items","request":[0,0,0,0],"v":1}',
        b'{"attempt":4,"kind":"finish_restore","request":[0,0,0,0],"v":1}',
    ]
