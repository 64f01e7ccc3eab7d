"""Remembers who has written the attributes that undoable statements have set, so that an undo keeps later writes."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile

from iotdb_cluster.common.cache import Memo

WATCHED_ATTRIBUTES_MAX = 100_000  # values of a table; for further ones, an undo only compares the value
PLAIN = 0  # the writer of a change that has no record

type _Writers = tuple[int, ...]  # the record of each step that has set a value, or `PLAIN`, oldest first
WritersByKey = dict[str, dict[str, _Writers]]


def _followed_by(writers: _Writers, writer: int) -> _Writers:
    """Append a writer. A plain one is left out where it tells nothing: at the start, and after another plain one."""
    return writers if writer == PLAIN and (not writers or writers[-1] == PLAIN) else (*writers, writer)


def _with_final(writers: _Writers, ended: Container[int]) -> _Writers:
    """Turn ended records into plain writers, and return () if no record is left."""
    kept: _Writers = ()
    for writer in writers:
        kept = _followed_by(kept, PLAIN if writer in ended else writer)
    return kept


@dataclass(slots=True)
class AttributeWatches:
    """The writers of each watched value, by key and device. Replicated since cluster level 12."""

    writers: WritersByKey = field(default_factory=dict)

    def awaits(self, values: Mapping[str, Iterable[str]]) -> bool:
        """Return whether a write of these keys and devices must be logged even if it changes no value."""
        return any(
            by_device[device][-1] != PLAIN
            for key, devices in values.items()
            if (by_device := self.writers.get(key))
            for device in by_device.keys() & devices
        )

    def note(self, writer: int, key: str, device: str, *, changes: bool) -> bool:
        """Record a write. Return whether the writer's undo has to `retract` it."""
        writers = self.writers.get(key, {}).get(device, ())
        if not writers and (
            writer == PLAIN or not changes or sum(map(len, self.writers.values())) >= WATCHED_ATTRIBUTES_MAX
        ):
            return False
        # A load repeats an attribute with each of its rows, which must not hide the writers in between.
        if writer != PLAIN and writer in writers and not changes:
            return False
        self.writers.setdefault(key, {})[device] = _followed_by(writers, writer)
        return True

    def retract(self, undo: int, key: str, device: str) -> bool:
        """Forget a statement's last write unless another followed it. Return whether its undo may change the value."""
        writers = self.writers.get(key, {}).get(device, ())
        if undo not in writers:
            return True
        if writers[-1] != undo:
            return False
        if kept := writers[:-1]:
            self.writers[key][device] = kept
        else:
            del self.writers[key][device]
            if not self.writers[key]:
                del self.writers[key]
        return True

    def _distinct(self) -> set[_Writers]:
        return set[_Writers]().union(*map(dict.values, self.writers.values()))

    def later_records(self, undo: int) -> list[int]:
        """Return the records that have replaced a value of this one, and whose own value is still there."""
        later = set[int]()
        for writers in self._distinct():
            since_plain = list(takewhile(lambda writer: writer != PLAIN, reversed(writers)))
            if undo in since_plain:
                later.update(writer for writer in since_plain[: since_plain.index(undo)] if writer > undo)
        return sorted(later)

    def forget(self, undos: Container[int]) -> None:
        if not any(writer in undos for writers in self._distinct() for writer in writers):
            return
        remaining: Callable[[_Writers], _Writers] = Memo(partial(_with_final, ended=undos)).__getitem__
        by_key = {
            key: {device: kept for device, writers in by_device.items() if (kept := remaining(writers))}
            for key, by_device in self.writers.items()
        }
        self.writers = {key: by_device for key, by_device in by_key.items() if by_device}

    def copy(self) -> WritersByKey:
        return {key: by_device.copy() for key, by_device in self.writers.items()}
