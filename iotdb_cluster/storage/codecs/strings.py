"""Encodes and decodes pages of strings. docs/design/chunk-file.md specifies the formats.

* PLAIN, LZ4, ZSTD: the u32 length of each string, then all bytes.
* `TEXTS`: the lengths as a numeric page, then all bytes, compressed separately.
* DICTIONARY: the distinct strings, and an index into them for each cell.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

import numpy as np

from iotdb_cluster.common.cache import cached
from iotdb_cluster.common.columns import (
    SHARED_DICTIONARIES_MAX,
    SHARED_DICTIONARY_BYTES_MAX,
    Array,
    DictionaryText,
    Int64Array,
    TextColumn,
    coded_text,
    concat_text,
    offsets_of,
    text_words,
)
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.storage.codecs.compression import THOROUGH_LEVEL, decode_bytes, encode_bytes
from iotdb_cluster.storage.codecs.ids import CODEC_VERSION, Codec, Encoded, pack_nested, take_nested
from iotdb_cluster.storage.codecs.numbers import SLOW_PLAN_FACTOR, NumberEncoder, decode_numbers

INT32 = np.dtype(np.int32)
PACKED_BYTES_MIN = 4096  # smaller pages compress lengths and bytes together
TEXT_BYTES_MAX = 1 << 31  # decoded size of one page
DICTIONARY_CELLS_MIN = tunable(64, tiny_pages=2)
DICTIONARY_BYTES_MAX = 8 << 20  # larger pages get no dictionary: building one takes 40 times their size
DICTIONARY_SAMPLE = 256  # evenly spaced cells; a dictionary is built if at most half are distinct, ...
SAMPLE_REPEATED_MIN = 24  # ... or this many strings recur, as they do among a thousand equally frequent ones
BYTE_CODES_MAX = 256  # the indexes into a dictionary of this size can be compressed bytes, which decode faster, ...
BYTE_CODES_SHARE_MAX = 1 / 3  # ... if they shrink to this share, or about as much as numbers
REPEATS_MIN = 16  # with so many cells for each string of such a dictionary, no other codec is tried
WORD_HASHED_BYTES_MAX = 128  # strings up to this length are hashed eight bytes at a time
HASH_FACTOR = np.uint64(0x9E3779B97F4A7C15)
BUCKET_BITS = tunable(13, tests=(1,))  # hashes that differ in this many leading bits are numbered without a sort
_BYTE_CODECS = Codec.LZ4, Codec.ZSTD

type StringPage = tuple[int, int, bytes, int]  # the codec, its version, the bytes and the number of strings


def encode_strings(strings: TextColumn, level: int, *, byte_codes: bool = False) -> Encoded:
    """Encode a non-empty page of strings. `level` is the pcodec compression level.

    `byte_codes` allows a form of dictionary pages that only files of version 5 may have.
    """
    best = None
    if (coded := with_dictionary(strings)) is not None:
        size = len(coded.dictionary)
        best = _encode_dictionary(coded, level, byte_codes and size <= BYTE_CODES_MAX)
        if best is not None and (level < THOROUGH_LEVEL or size <= min(BYTE_CODES_MAX, len(strings) // REPEATS_MIN)):
            return best
    data = strings.packed()
    lengths = strings.lengths
    if 4 * len(strings) + len(data) < PACKED_BYTES_MIN:
        plain = encode_bytes(lengths.astype("<u4").tobytes() + data, level)
    else:
        packed = pack_nested(NumberEncoder(level).encode(lengths.astype(np.int32))) + pack_nested(
            encode_bytes(data, level)
        )
        plain = (Codec.TEXTS, packed)
    return plain if best is None or len(plain[1]) <= len(best[1]) else best


def with_dictionary(strings: TextColumn) -> DictionaryText | None:
    """Return strings as the distinct ones and their indexes, or None if too few repeat."""
    count = len(strings)
    if count < DICTIONARY_CELLS_MIN or strings.lengths.sum() > DICTIONARY_BYTES_MAX:
        return None
    coded = _distinct_strings(strings) if isinstance(strings, DictionaryText) or _seems_to_repeat(strings) else None
    return None if coded is None or 2 * len(coded.dictionary) > count else coded


def _seems_to_repeat(strings: TextColumn) -> bool:
    sample = strings[:: -(-len(strings) // DICTIONARY_SAMPLE)]
    _, counts = np.unique(_hashes(sample, _words(sample)), return_counts=True)
    return len(counts) <= len(sample) // 2 or int(np.count_nonzero(counts > 1)) >= SAMPLE_REPEATED_MIN


def _distinct_strings(strings: TextColumn) -> DictionaryText | None:
    """Number the strings in an order that is the same for any page that has them. Return None if hashes collide."""
    if isinstance(strings, DictionaryText):
        is_used = np.bincount(strings.codes) > 0
        if (used := _distinct_strings(strings.dictionary[np.flatnonzero(is_used)])) is None:
            return None
        return DictionaryText(used.dictionary, used.codes[is_used.cumsum() - 1].take(strings.codes))
    words = _words(strings)
    examples, codes = _number_hashes(_hashes(strings, words))
    coded = DictionaryText(strings[examples], codes)
    if not all((part[examples].take(codes) == part).all() for part in (strings.lengths, *(words or ()))):
        return None
    return coded if words is not None or coded.packed() == strings.packed() else None


def _number_hashes(hashes: Array) -> tuple[Array, Array]:
    """Return the index of one of each distinct hash, in ascending order of the hashes, and each hash's rank."""
    if 8 * len(hashes) >= 1 << BUCKET_BITS:
        buckets = (hashes >> np.uint64(64 - BUCKET_BITS)).view(np.int64)
        by_bucket = np.full(1 << BUCKET_BITS, -1)
        by_bucket[buckets] = np.arange(len(hashes))
        (used,) = (by_bucket >= 0).nonzero()
        examples = by_bucket[used]
        by_bucket[used] = np.arange(len(used))
        ranks = by_bucket.take(buckets)
        if (hashes[examples].take(ranks) == hashes).all():
            return examples, ranks
    distinct, ranks = np.unique(hashes, return_inverse=True)
    examples = np.empty(len(distinct), np.intp)
    examples[ranks] = np.arange(len(ranks))
    return examples, ranks


def _encode_dictionary(strings: DictionaryText, level: int, may_be_bytes: bool) -> Encoded | None:
    """Encode a DICTIONARY page. Return None if it is no smaller than the plain strings."""
    dictionary = strings.dictionary
    codes = _encode_codes(strings.codes, level, may_be_bytes)
    inner = encode_bytes(dictionary.lengths.astype("<u4").tobytes() + dictionary.packed(), level)
    packed = struct.pack("<I", len(dictionary)) + pack_nested(inner) + pack_nested(codes)
    return (Codec.DICTIONARY, packed) if len(packed) < 4 * len(strings) + strings.lengths.sum() else None


def _encode_codes(codes: Array, level: int, may_be_bytes: bool) -> Encoded:
    codec, data = encode_bytes(codes.astype(np.uint8).tobytes(), level) if may_be_bytes else (Codec.PLAIN, b"")
    is_compressed = codec != Codec.PLAIN  # a PLAIN page of indexes has INT32
    if is_compressed and len(data) <= BYTE_CODES_SHARE_MAX * len(codes):
        return codec, data
    numbers = NumberEncoder(level).encode(codes.astype(np.int32))
    return (codec, data) if is_compressed and len(data) <= SLOW_PLAN_FACTOR * len(numbers[1]) else numbers


def _decode_codes(data: bytes, offset: int, count: int) -> Array:
    """Decode the indexes of a dictionary page as unsigned numbers, so that a negative one is out of range."""
    codec, version, inner, end = take_nested(data, offset)
    codes: Array
    if codec in _BYTE_CODECS:
        codes = np.frombuffer(decode_bytes(codec, version, inner, count), np.uint8)
    else:
        codes = decode_numbers(INT32, codec, version, inner, count).view(np.uint32)
    if end != len(data) or len(codes) != count or not count:
        raise CorruptData(f"a page of {count} strings does not match its declared content")
    return codes


def _words(strings: TextColumn) -> list[Array] | None:
    """Return the `text_words` that make up all strings, or None if any is too long for that."""
    longest = int(strings.lengths.max())
    return list(text_words(strings, longest)) if longest <= WORD_HASHED_BYTES_MAX else None


def _hashes(strings: TextColumn, words: list[Array] | None) -> Array:
    """Return a 64-bit hash of each string. Only those of one call can be compared."""
    lengths = strings.lengths
    hashes = lengths.astype(np.uint64) * HASH_FACTOR
    if words is not None:
        for word in words:
            hashes += word
            hashes ^= hashes >> np.uint64(32)
            hashes *= HASH_FACTOR
        return hashes
    data = np.frombuffer(strings.packed(), np.uint8)
    starts = np.cumsum(lengths) - lengths
    filled = np.flatnonzero(lengths)
    powers = np.cumprod(np.full(lengths.max(), HASH_FACTOR))
    byte_indexes = np.arange(len(data)) - np.repeat(starts, lengths)
    hashes[filled] += np.add.reduceat((data.astype(np.uint64) + np.uint64(1)) * powers[byte_indexes], starts[filled])
    return hashes


def _column(offsets: Int64Array, data: bytes, start: int) -> TextColumn:
    if offsets.item(-1) != len(data) - start:
        raise CorruptData(f"a page of {len(offsets) - 1} strings holds {len(data)} bytes")
    return TextColumn(offsets, memoryview(data)[start:])


def _plain_column(plain: bytes, count: int) -> TextColumn:
    if len(plain) < 4 * count:
        raise CorruptData(f"a page of {count} strings holds {len(plain)} bytes")
    return _column(offsets_of(np.frombuffer(plain, "<u4", count).astype(np.int64)), plain, 4 * count)


_shared_dictionary = cached("page_dictionaries", SHARED_DICTIONARIES_MAX)(_plain_column)


def _decode_packed(data: bytes, count: int) -> TextColumn:
    codec, version, inner, offset = take_nested(data, 0)
    # Without its sign, a negative length exceeds the limit.
    offsets = offsets_of(decode_numbers(INT32, codec, version, inner, count).view(np.uint32).astype(np.int64))
    total = offsets.item(-1)
    codec, version, inner, end = take_nested(data, offset)
    if end != len(data) or total >= TEXT_BYTES_MAX:
        raise CorruptData(f"a page of {count} strings does not match its declared content")
    return _column(offsets, decode_bytes(codec, version, inner, total), 0)


def take_dictionary(data: bytes) -> tuple[TextColumn, int]:
    """Return the distinct strings of a DICTIONARY page, and the offset of its indexes. Raises CorruptData."""
    if len(data) < 4:
        raise CorruptData(f"a dictionary of {len(data)} bytes")
    codec, version, inner, offset = take_nested(data, 4)
    plain = decode_bytes(codec, version, inner, TEXT_BYTES_MAX)
    decode = _shared_dictionary if len(plain) <= SHARED_DICTIONARY_BYTES_MAX else _plain_column
    return decode(plain, int.from_bytes(data[:4], "little")), offset


def _decode_dictionary(pages: Sequence[StringPage], first: int) -> tuple[TextColumn, int]:
    """Decode a DICTIONARY page and the following ones with the same dictionary. Also return how many these are."""
    own_codec, own_version, data, _ = pages[first]
    dictionary, offset = take_dictionary(data)
    prefix = data[:offset]
    dictionary_bytes = dictionary.nbytes
    parts = []
    for codec, version, data, count in pages[first:]:
        if codec != own_codec or version != own_version or not data.startswith(prefix):
            break
        parts.append(codes := _decode_codes(data, offset, count))
        may_be_huge = count * dictionary_bytes > TEXT_BYTES_MAX
        if may_be_huge and int(dictionary.lengths.take(codes, mode="clip").sum()) > TEXT_BYTES_MAX:
            raise CorruptData(f"a page of {count} strings declares more than {TEXT_BYTES_MAX} bytes")
    codes = parts[0] if len(parts) == 1 else np.concatenate(parts)
    if int(codes.max()) >= len(dictionary):
        raise CorruptData(f"{len(codes)} strings have a dictionary of {len(dictionary)} that does not fit")
    return coded_text(dictionary, codes.astype(np.min_scalar_type(len(dictionary) - 1), copy=False)), len(parts)


def decode_strings(codec: int, version: int, data: bytes, count: int) -> TextColumn:
    """Decode a page of exactly `count` strings. Raises CorruptData if it is malformed."""
    return decode_string_pages([(codec, version, data, count)])


def decode_string_pages(pages: Sequence[StringPage]) -> TextColumn:
    """Decode one or more pages into one column. Raises CorruptData if any is malformed."""
    parts = []
    done = 0
    while done < len(pages):
        codec, version, data, count = pages[done]
        if version != CODEC_VERSION:
            raise CorruptData(f"a page has unsupported codec version {version} (supported: {CODEC_VERSION})")
        page_count = 1
        if codec == Codec.DICTIONARY:
            strings, page_count = _decode_dictionary(pages, done)
        elif codec == Codec.TEXTS:
            strings = _decode_packed(data, count)
        else:
            strings = _plain_column(decode_bytes(codec, version, data, TEXT_BYTES_MAX), count)
        parts.append(strings)
        done += page_count
    return parts[0] if len(parts) == 1 else concat_text(parts)
