"""Tests the bytes of a column of strings against patterns, without building the strings.

`may_match` also passes some other strings: it compares only a part of long pieces, and ignores the order of pieces.
"""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from iotdb_cluster.common.columns import Array, BoolArray, DictionaryText, Int64Array, TextColumn, look_up
from iotdb_cluster.common.text_patterns import COMPARED_BYTES_MAX, TextPatterns
from iotdb_cluster.common.tunables import tunable
from iotdb_cluster.runtime.cancellation import interruptible
from iotdb_cluster.storage.codecs.string_hashes import string_hashes

COMPARED_VALUES_MAX = tunable(4, tests=(1,))  # more whole strings are looked up by their hashes
SEARCHED_PIECES_MAX = 3  # of the pieces in the middle of a pattern, the longest
STEP_BYTES = tunable(1 << 19, tiny_pages=7)  # searched at a time, which bounds the memory of the candidates
SAMPLE_BYTES = 2_048  # from which a search learns which bytes are rare
RARE_BYTE_COUNT_MAX = 2  # in that sample; so rare a byte leaves too few candidates to pay for a second pass
SAMPLED_CELLS_MIN = 10_000  # of a longer column, ...
SAMPLE_CELLS = 64  # ... about this many are tested first, ...
FREQUENT_SHARE = 0.7  # ... and if more than this share matches, all cells pass untested
# The only other characters whose lower or upper case is in ASCII: dotted I, the Kelvin sign, dotless i and long s.
CHANGED_TO_ASCII = {"lower": {"\u0130": "i", "\u212a": "k"}, "upper": {"\u0131": "I", "\u017f": "S"}}
CASE_BIT = 0x20  # set in the lower case of an ASCII letter


def may_match(strings: TextColumn, patterns: TextPatterns) -> BoolArray:
    """Return a mask that includes all strings that match one of the patterns."""
    if isinstance(strings, DictionaryText):
        return look_up(may_match(strings.dictionary, patterns), strings.codes)
    if len(strings) >= SAMPLED_CELLS_MIN:
        sample = strings[:: len(strings) // SAMPLE_CELLS]
        if np.count_nonzero(may_match(sample, patterns)) > FREQUENT_SHARE * len(sample):
            return np.ones(len(strings), np.bool_)
    matches = np.zeros(len(strings), np.bool_)
    alternatives = list(patterns.alternatives)
    if patterns.ignores_case:
        strings = _with_ascii_letters(strings, CHANGED_TO_ASCII, b"".join(map(b"".join, alternatives)))
    values = [pieces[0] for pieces in alternatives if len(pieces) == 1]
    if len(values) > COMPARED_VALUES_MAX:
        matches = np.isin(string_hashes(strings), string_hashes(TextColumn.of(values)))
        alternatives = [pieces for pieces in alternatives if len(pieces) > 1]
    for pieces in interruptible(alternatives):
        matches[_matching_cells(strings, pieces, patterns.ignores_case)] = True
    return matches


def matches_exactly(strings: TextColumn, pieces: tuple[bytes, ...], case: str) -> BoolArray:
    """Return which strings match the result of `exact_pieces`, in "lower" or "upper" `case` if one is named."""
    if isinstance(strings, DictionaryText):
        return look_up(matches_exactly(strings.dictionary, pieces, case), strings.codes)
    matches = np.zeros(len(strings), np.bool_)
    text = b"".join(pieces)
    if not case:
        matches[_matching_cells(strings, pieces, ignores_case=False)] = True
    elif text == (text.lower() if case == "lower" else text.upper()):
        strings = _with_ascii_letters(strings, [case], text.lower())
        matches[_matching_cells(strings, tuple(map(bytes.lower, pieces)), ignores_case=True)] = True
    return matches


def _with_ascii_letters(strings: TextColumn, cases: Iterable[str], searched: bytes) -> TextColumn:
    """Replace each character that a change to one of the `cases` turns into a `searched` ASCII letter."""
    changes = [pair for case in cases for pair in CHANGED_TO_ASCII[case].items() if ord(pair[1].lower()) in searched]
    data: Array = np.frombuffer(strings.data, np.uint8)[strings.offsets.item(0) : strings.offsets.item(-1)]
    if not changes or (greatest := data.max(initial=0)) < 0x80:
        return strings
    offsets = strings.offsets - strings.offsets[0]
    for character, letter in changes:
        if character.encode()[0] <= greatest:
            data, offsets = _with_letter(data, offsets, character.encode(), letter)
    return TextColumn(offsets, data.data)


def _with_letter(data: Array, offsets: Int64Array, character: bytes, letter: str) -> tuple[Array, Int64Array]:
    """Return the bytes and offsets of strings in which a character of several bytes is replaced with a letter."""
    positions = np.flatnonzero(data[: 1 - len(character)] == character[0])
    positions = positions[_begins_at(data, positions, character, ignores_case=False)]
    positions = positions[positions + len(character) <= offsets[offsets.searchsorted(positions, "right")]]
    if not len(positions):
        return data, offsets
    data = data.copy()
    data[positions] = ord(letter)
    dropped = (positions[:, None] + np.arange(1, len(character))).ravel()
    return np.delete(data, dropped), offsets - dropped.searchsorted(offsets)


def _matching_cells(strings: TextColumn, pieces: tuple[bytes, ...], ignores_case: bool) -> Int64Array:
    """Return the indexes of the strings that may match a pattern. If it `ignores_case`, it is in lower case."""
    data, starts, ends = np.frombuffer(strings.data, np.uint8), strings.offsets[:-1], strings.offsets[1:]
    size = sum(map(len, pieces))
    middle = sorted(filter(None, pieces[1:-1]), key=len)[-SEARCHED_PIECES_MAX:]
    if middle:
        longest = middle.pop()[:COMPARED_BYTES_MAX]
        cells = _contains(strings, longest, ignores_case).nonzero()[0]
        cells = cells if size == len(longest) else cells[ends[cells] - starts[cells] >= size]
    else:
        cells = np.flatnonzero(strings.lengths == size if len(pieces) == 1 else strings.lengths >= size)
    if suffix := pieces[-1][-COMPARED_BYTES_MAX:]:
        cells = cells[_begins_at(data, ends[cells] - len(suffix), suffix, ignores_case)]
    if (prefix := pieces[0][:COMPARED_BYTES_MAX]) and size > len(suffix):
        cells = cells[_begins_at(data, starts[cells], prefix, ignores_case)]
    for piece in reversed(middle):
        cells = cells[_contains(strings[cells], piece[:COMPARED_BYTES_MAX], ignores_case)] if len(cells) else cells
    return cells


def _begins_at(data: Array, positions: Int64Array, piece: bytes, ignores_case: bool) -> BoolArray:
    """Return at which positions the data has a piece, comparing up to eight bytes at once. It must fit at each."""
    found = np.ones(len(positions), np.bool_)
    width = min(8, 1 << len(piece).bit_length() - 1)
    last = len(piece) - width
    for start in (*range(0, last, width), last) if len(positions) else ():
        part = piece[start : start + width]
        word = int.from_bytes(part, "little")
        words: Array = np.ndarray(len(data) - len(piece) + 1, f"<u{width}", data, start, strides=1)[positions]
        if ignores_case:
            words |= word ^ int.from_bytes(part.upper(), "little")  # the case bits of the letters
        found &= words == word
    return found


def _contains(strings: TextColumn, piece: bytes, ignores_case: bool) -> BoolArray:
    """Return which strings contain a piece. Candidates are the positions that have its two rarest bytes."""
    offsets = strings.offsets
    data, first, stop = np.frombuffer(strings.data, np.uint8), offsets.item(0), offsets.item(-1) - len(piece) + 1
    ignored_bit = CASE_BIT if ignores_case else 0
    wanted = [byte | ignored_bit for byte in piece]
    counts = np.bincount(data[first : first + SAMPLE_BYTES] | ignored_bit, minlength=256)[wanted]
    rarest, *others = counts.argsort(kind="stable")[:2].tolist()
    found = np.zeros(len(strings), np.bool_)
    for begin in interruptible(range(first, stop, STEP_BYTES)):
        end = min(begin + STEP_BYTES, stop)
        is_candidate = _equals(data[begin + rarest : end + rarest], wanted[rarest], ignored_bit)
        for index in others if counts[rarest] > RARE_BYTE_COUNT_MAX else ():
            is_candidate &= _equals(data[begin + index : end + index], wanted[index], ignored_bit)
        positions = is_candidate.nonzero()[0] + begin
        positions = positions[_begins_at(data, positions, piece, ignores_case)]
        if len(positions):
            low, high = offsets[1:].searchsorted((begin, end), "right").tolist()
            ends = offsets[low + 1 : high + 2]  # of the strings in this step, which are faster to search than all
            cells = ends.searchsorted(positions, "right")
            found[low:][cells[positions + len(piece) <= ends[cells]]] = True
    return found


def _equals(data: Array, byte: int, ignored_bit: int) -> BoolArray:
    is_equal = np.empty(len(data), np.bool_)
    np.equal(np.bitwise_or(data, ignored_bit, out=is_equal.view(np.uint8)) if ignored_bit else data, byte, out=is_equal)
    return is_equal
