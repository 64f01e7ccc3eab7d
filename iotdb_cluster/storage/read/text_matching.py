"""Tests the bytes of a column of strings against patterns, without building the strings.

The tests may pass strings that do not match: they compare only a part of long pieces, and ignore the order of pieces.
"""

from __future__ import annotations

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, DictionaryText, Int64Array, TextColumn
from iotdb_cluster.common.text_patterns import TextPatterns
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.codecs.string_hashes import string_hashes

COMPARED_BYTES_MAX = 32  # of a piece
COMPARED_VALUES_MAX = tunable(4, tests=(1,))  # more whole strings are looked up by their hashes
SEARCHED_PIECES_MAX = 3  # of the pieces in the middle of a pattern, the longest
STEP_BYTES = tunable(1 << 19, tiny_pages=7)  # searched at a time, which bounds the memory of the candidates
SAMPLE_BYTES = 2_048  # from which a search learns which bytes are rare
SAMPLED_CELLS_MIN = 10_000  # of a longer column, ...
SAMPLE_CELLS = 64  # ... about this many are tested first, ...
FREQUENT_SHARE = 0.7  # ... and if more than this share matches, all cells pass untested
_FOLDED_TO_ASCII = [chr(code).encode() for code in (0x130, 0x131, 0x17F, 0x212A)]  # other cases of i, s and k


def may_match(strings: TextColumn, patterns: TextPatterns) -> BoolArray:
    """Return a mask that includes all strings that match one of the patterns."""
    if isinstance(strings, DictionaryText):
        return may_match(strings.dictionary, patterns).take(strings.codes)
    if len(strings) >= SAMPLED_CELLS_MIN:
        sample = strings[:: len(strings) // SAMPLE_CELLS]
        if np.count_nonzero(may_match(sample, patterns)) > FREQUENT_SHARE * len(sample):
            return np.ones(len(strings), np.bool_)
    matches = np.zeros(len(strings), np.bool_)
    alternatives = list(patterns.alternatives)
    if patterns.ignores_case:
        strings = TextColumn(strings.offsets - strings.offsets[0], data := strings.packed().lower())
        alternatives += [] if data.isascii() else [(b"", letter, b"") for letter in _FOLDED_TO_ASCII]
    values = [pieces[0] for pieces in alternatives if len(pieces) == 1]
    if len(values) > COMPARED_VALUES_MAX:
        matches = np.isin(string_hashes(strings), string_hashes(TextColumn.of(values)))
        alternatives = [pieces for pieces in alternatives if len(pieces) > 1]
    for pieces in interruptible(alternatives):
        matches[_matching_cells(strings, pieces)] = True
    return matches


def _matching_cells(strings: TextColumn, pieces: tuple[bytes, ...]) -> Int64Array:
    data, starts, ends = np.frombuffer(strings.data, np.uint8), strings.offsets[:-1], strings.offsets[1:]
    size = sum(map(len, pieces))
    middle = sorted(filter(None, pieces[1:-1]), key=len)[-SEARCHED_PIECES_MAX:]
    if middle:
        cells = np.flatnonzero(_contains(strings, middle.pop()))
        cells = cells[ends[cells] - starts[cells] >= size]
    else:
        cells = np.flatnonzero(strings.lengths == size if len(pieces) == 1 else strings.lengths >= size)
    if suffix := pieces[-1][-COMPARED_BYTES_MAX:]:
        cells = cells[_begins_at(data, ends[cells] - len(suffix), suffix)]
    if (prefix := pieces[0][:COMPARED_BYTES_MAX]) and size > len(suffix):
        cells = cells[_begins_at(data, starts[cells], prefix)]
    for piece in reversed(middle):
        cells = cells[_contains(strings[cells], piece)] if len(cells) else cells
    return cells


def _begins_at(data: Array, positions: Int64Array, piece: bytes) -> Int64Array:
    """Return the indexes of the positions at which the data has a piece. It must fit at each of them."""
    indexes = np.flatnonzero(data[len(piece) - 1 :].take(positions) == piece[-1])
    if not len(indexes) or len(piece) == 1:
        return indexes
    windows = np.ndarray(len(data) - len(piece) + 1, f"S{len(piece)}", data, strides=1)
    found: Int64Array = indexes[windows[positions[indexes]] == piece]
    return found


def _contains(strings: TextColumn, piece: bytes) -> BoolArray:
    """Return which strings contain a piece. Candidates are the positions that have its two rarest bytes."""
    piece, offsets = piece[:COMPARED_BYTES_MAX], strings.offsets
    data, first, stop = np.frombuffer(strings.data, np.uint8), offsets.item(0), offsets.item(-1) - len(piece) + 1
    counts = np.bincount(data[first : first + SAMPLE_BYTES], minlength=256)
    rarest, *others = counts[list(piece)].argsort(kind="stable")[:2].tolist()
    found = np.zeros(len(strings), np.bool_)
    for begin in interruptible(range(first, stop, STEP_BYTES)):
        end = min(begin + STEP_BYTES, stop)
        is_candidate = data[begin + rarest : end + rarest] == piece[rarest]
        for index in others:
            is_candidate &= data[begin + index : end + index] == piece[index]
        positions = np.flatnonzero(is_candidate) + begin
        positions = positions[_begins_at(data, positions, piece)]
        cells = offsets.searchsorted(positions, "right") - 1
        found[cells[positions + len(piece) <= offsets[cells + 1]]] = True
    return found
