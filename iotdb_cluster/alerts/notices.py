"""Decides which changes of episodes the receivers of an alert are told of."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from iotdb_cluster.alerts.spans import OPEN, Notice, Spans, no_spans
from iotdb_cluster.common.columns import BoolArray, Int64Array


class Events(NamedTuple):
    """Episodes whose `notice` is news. `were_told` says of each whether its opening was news before."""

    episodes: Spans
    were_told: BoolArray

    @property
    def are_found_closed(self) -> BoolArray:
        is_ended: BoolArray = self.episodes["notice"] == Notice.ENDED
        return is_ended & ~self.were_told


def nearest_closed(old: Spans, new: Spans) -> tuple[Spans, BoolArray]:
    """Return for each new episode the last closed one that starts before its end, and whether the two overlap."""
    if not len(old):
        return no_spans(len(new)), np.zeros(len(new), np.bool_)
    last_starts = np.maximum(new["end"] - 1, new["start"])
    times = np.unique(np.concatenate([old["start"], last_starts]))
    old_keys = old["position"] * len(times) + times.searchsorted(old["start"])
    order = np.argsort(old_keys)
    preceding = old_keys[order].searchsorted(new["position"] * len(times) + times.searchsorted(last_starts), "right")
    nearest = old[order[np.maximum(preceding - 1, 0)]]
    overlaps = (nearest["end"] > new["start"]) | (nearest["start"] == new["start"])
    return nearest, (preceding > 0) & (nearest["position"] == new["position"]) & overlaps


def _inherit_closed(old: Spans, new: Spans) -> BoolArray:
    """Give new episodes the notice and key of a closed one that they overlap, and return which have got one."""
    nearest, inherits = nearest_closed(old, new)
    # Receivers that discard repeated messages must take an episode that is open again for another one.
    is_reopened = (new["end"] == OPEN) & (nearest["notice"] != Notice.NONE)
    new["key"][inherits] = (nearest["key"] + is_reopened)[inherits]
    new["notice"][inherits] = np.where(is_reopened, Notice.NONE, nearest["notice"])[inherits]
    return inherits


def _heirs(told: Spans, new: Spans) -> Int64Array:
    """Return for each open episode the new one that continues it, or -1. Of one device's, only one is continued.

    That is the one with the same start, or else an open one, or else the first that overlaps it.
    """
    heirs = np.full(len(told), -1)
    if not (len(told) and len(new)):
        return heirs
    index_of = np.full(max(told["position"].max(), new["position"].max()) + 1, -1)
    index_of[told["position"]] = np.arange(len(told))
    owners = index_of[new["position"]]
    starts = told["start"][owners]
    (candidates,) = np.nonzero((owners >= 0) & ((new["end"] > starts) | (new["start"] == starts)))
    ranks = np.where(new["start"] == starts, 0, np.where(new["end"] == OPEN, 1, 2))[candidates]
    ranked = candidates[np.lexsort((new["start"][candidates], ranks, owners[candidates]))]
    continued, firsts = np.unique(owners[ranked], return_index=True)
    heirs[continued] = ranked[firsts]
    return heirs


def assign_notices(old: Spans, new: Spans, is_newsworthy: BoolArray) -> Events:
    """Set the notices and keys of the episodes that replace the `old` ones, and return what has become news.

    An episode that receivers do not know of is news only if it `is_newsworthy`. One that they know as open is always
    followed to its end, or withdrawn.
    """
    new["key"], new["notice"] = new["start"], Notice.NONE
    is_known = _inherit_closed(old[old["end"] != OPEN], new)
    told = old[(old["end"] == OPEN) & (old["notice"] == Notice.OPENED)]
    heirs = _heirs(told, new)
    new["key"][heirs[heirs >= 0]] = told["key"][heirs >= 0]
    new["notice"][heirs[heirs >= 0]] = Notice.OPENED

    is_open = new["end"] == OPEN
    was_told = new["notice"] == Notice.OPENED
    opens = is_open & ~was_told & is_newsworthy
    ends = ~is_open & (was_told | (~is_known & is_newsworthy))
    new["notice"][opens] = Notice.OPENED
    new["notice"][ends] = Notice.ENDED
    withdrawn = told[heirs < 0]
    withdrawn["notice"] = Notice.WITHDRAWN
    episodes = np.concatenate([withdrawn, new[opens | ends]])
    return Events(episodes, np.concatenate([np.ones(len(withdrawn), np.bool_), was_told[opens | ends]]))


def separate_keys(events: Events, others: Spans) -> None:
    """Change the keys of newly found closed episodes that an open one among the `others` has.

    An open episode keeps its key when its start moves, and another can then begin at its former start. With the same
    identifier, the end of that one would close it at the receivers.
    """
    still_open = others[others["end"] == OPEN]
    taken = set(zip(still_open["device"], still_open["key"].tolist(), strict=True))
    episodes = events.episodes
    keys = zip(episodes["device"], episodes["key"].tolist(), strict=True)
    episodes["key"] -= events.are_found_closed & np.fromiter(map(taken.__contains__, keys), np.bool_, len(episodes))
