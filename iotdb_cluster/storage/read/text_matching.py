"""Tests the bytes of a column of strings against patterns, without building the strings.

`may_match` also passes some other strings: it compares only a part of long pieces, and ignores the order of pieces.
"""

from __future__ import annotations

from string import ascii_lowercase

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, DictionaryText, Int64Array, TextColumn
from iotdb_cluster.common.text_patterns import COMPARED_BYTES_MAX, TextPatterns
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.codecs.string_hashes import string_hashes

COMPARED_VALUES_MAX = tunable(4, tests=(1,))  # more whole strings are looked up by their hashes
SEARCHED_PIECES_MAX = 3  # of the pieces in the middle of a pattern, the longest
STEP_BYTES = tunable(1 << 18, tiny_pages=7)  # searched at a time, which bounds the memory of the candidates
SAMPLE_BYTES = 2_048  # from which a search learns which bytes are rare
SAMPLED_CELLS_MIN = 10_000  # of a longer column, ...
SAMPLE_CELLS = 64  # ... about this many are tested first, ...
FREQUENT_SHARE = 0.7  # ... and if more than this share matches, all cells pass untested
# The only other characters whose lower or upper case is in ASCII: dotted I, the Kelvin sign, dotless i and long s.
CHANGED_TO_ASCII = {"lower": {"\u0130": "i", "\u212a": "k"}, "upper": {"\u0131": "I", "\u017f": "S"}}
_CASE_BIT = np.uint8(0x20)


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
        strings = _in_case(strings, "lower", CHANGED_TO_ASCII["lower"] | CHANGED_TO_ASCII["upper"])
    values = [pieces[0] for pieces in alternatives if len(pieces) == 1]
    if len(values) > COMPARED_VALUES_MAX:
        matches = np.isin(string_hashes(strings), string_hashes(TextColumn.of(values)))
        alternatives = [pieces for pieces in alternatives if len(pieces) > 1]
    for pieces in interruptible(alternatives):
        matches[_matching_cells(strings, pieces)] = True
    return matches


def matches_exactly(strings: TextColumn, pieces: tuple[bytes, ...], case: str) -> BoolArray:
    """Return which strings match the result of `exact_pieces`, in "lower" or "upper" `case` if one is named."""
    if isinstance(strings, DictionaryText):
        return matches_exactly(strings.dictionary, pieces, case).take(strings.codes)
    matches = np.zeros(len(strings), np.bool_)
    matches[_matching_cells(_in_case(strings, case, CHANGED_TO_ASCII[case]) if case else strings, pieces)] = True
    return matches


def _in_case(strings: TextColumn, case: str, letters: dict[str, str]) -> TextColumn:
    """Replace some characters with ASCII `letters`, and convert all ASCII letters to "lower" or "upper" `case`."""
    data: Array = np.frombuffer(strings.data, np.uint8)[strings.offsets.item(0) : strings.offsets.item(-1)]
    offsets = strings.offsets - strings.offsets[0]
    greatest = data.max(initial=0)
    for character, letter in letters.items():
        if character.encode()[0] <= greatest:
            data, offsets = _with_letter(data, offsets, character.encode(), letter)
    changed = np.empty_like(data)
    for begin in range(0, len(data), STEP_BYTES):  # several times faster than `bytes.lower`
        source = data[begin : begin + STEP_BYTES]
        target = changed[begin : begin + STEP_BYTES]
        np.subtract(source, np.uint8(ord("A" if case == "lower" else "a")), out=target)
        np.multiply((target < len(ascii_lowercase)).view(np.uint8), _CASE_BIT, out=target)
        target ^= source
    return TextColumn(offsets, changed.data)


def _with_letter(data: Array, offsets: Int64Array, character: bytes, letter: str) -> tuple[Array, Int64Array]:
    """Return the bytes and offsets of strings in which a character of several bytes is replaced with a letter."""
    positions = np.flatnonzero(data[: 1 - len(character)] == character[0])
    positions = positions[_begins_at(data, positions, character)]
    positions = positions[positions + len(character) <= offsets[offsets.searchsorted(positions, "right")]]
    if not len(positions):
        return data, offsets
    data = data.copy()
    data[positions] = ord(letter)
    dropped = (positions[:, None] + np.arange(1, len(character))).ravel()
    return np.delete(data, dropped), offsets - dropped.searchsorted(offsets)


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
