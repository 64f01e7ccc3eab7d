"""A compressed page cannot expand beyond the size that its reader expects."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.storage.codecs.compression import CODEC_VERSION, THOROUGH_LEVEL, Codec, decode_bytes, encode_bytes


@pytest.mark.parametrize(("level", "expected_codec"), [(0, Codec.LZ4), (THOROUGH_LEVEL, Codec.ZSTD)])
def test_page_larger_than_expected_is_corrupt(level: int, expected_codec: Codec) -> None:
    plain = bytes(300)
    codec, packed = encode_bytes(plain, level)
    assert codec == expected_codec
    assert decode_bytes(codec, CODEC_VERSION, packed, 300) == plain
    with pytest.raises(CorruptData, match="more than 299 bytes"):
        decode_bytes(codec, CODEC_VERSION, packed, 299)
