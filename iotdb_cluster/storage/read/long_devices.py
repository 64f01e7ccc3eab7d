"""Merges the sources of a device that has more rows than a slice holds, a few pages at a time."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np

from iotdb_cluster.common.limits import INT64_MAX
from iotdb_cluster.runtime.cancellation import interruption_point
from iotdb_cluster.storage.read.sources import ScanPiece
from iotdb_cluster.storage.rows.device_set import DeviceSetRows


@dataclass(slots=True)
class PieceStream:
    """The rows of one device in one source, in pieces that ascend in time and have no time in common."""

    first_time: int  # no row is earlier
    pieces: Iterator[ScanPiece]


def overlap_depth(device_sets: Sequence[DeviceSetRows]) -> int:
    """Return the largest number of these sources whose time ranges include the same time."""
    firsts = np.sort([device_set.first_time for device_set in device_sets])
    lasts = np.sort([device_set.last_time for device_set in device_sets])
    return int((np.arange(1, len(firsts) + 1) - lasts.searchsorted(firsts)).max())


def aligned_pieces(streams: Sequence[PieceStream]) -> Iterator[list[ScanPiece]]:
    """Yield the rows of all streams for consecutive ranges of time. The streams must ascend by their first time.

    A stream is not read before its time is reached, and at most one piece of each is held.
    """
    waiting = list(reversed(streams))
    held: list[tuple[PieceStream, ScanPiece]] = []
    while waiting or held:
        interruption_point()
        bound = min((piece.times.item(-1) for _, piece in held), default=INT64_MAX)
        while waiting and waiting[-1].first_time <= bound:
            stream = waiting.pop()
            if (first := next(stream.pieces, None)) is not None:
                held.append((stream, first))
                bound = min(bound, first.times.item(-1))
        cuts = [(stream, piece, int(piece.times.searchsorted(bound, "right"))) for stream, piece in held]
        if cuts:
            yield [piece.part(0, cut) for _, piece, cut in cuts if cut]
        held = []
        for stream, piece, cut in cuts:
            rest = piece.part(cut, len(piece.times)) if cut < len(piece.times) else next(stream.pieces, None)
            if rest is not None:
                held.append((stream, rest))
