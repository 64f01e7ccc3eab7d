"""The entries of the shared manifest in memory, compressed by section because few of them ever change."""

from __future__ import annotations

import threading
import zlib
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from iotdb_cluster.storage.disk.filenames import parse_shard_name
from iotdb_cluster.storage.disk.manifest import ManifestState
from iotdb_cluster.storage.disk.record_file import parsing_records
from iotdb_cluster.storage.sections import SectionKey, section_of

Entries = dict[str, msgspec.Raw]  # the JSON of each shard's state, by the name of its directory
REMOVED = msgspec.Raw(b"null")

_decode_entries = msgspec.json.Decoder(Entries).decode
_NO_SECTION = SectionKey(0, 0)


def _section_named(name: str) -> SectionKey:
    parsed = parse_shard_name(name)
    return _NO_SECTION if parsed is None else section_of(parsed[0])


def encode_state(state: ManifestState | None) -> msgspec.Raw:
    return REMOVED if state is None else msgspec.Raw(msgspec.json.encode(state.to_json()))


def _expand(section: bytes | None) -> Entries:
    return {} if section is None else _decode_entries(zlib.decompress(section))


def _edited(section: bytes | None, changes: Entries) -> bytes | None:
    entries = {name: entry for name, entry in (_expand(section) | changes).items() if entry != REMOVED}
    return zlib.compress(msgspec.json.encode(entries), level=1) if entries else None


def _by_section(changes: Entries) -> dict[SectionKey, Entries]:
    sections: dict[SectionKey, Entries] = {}
    for name, entry in changes.items():
        sections.setdefault(_section_named(name), {})[name] = entry
    return sections


class SharedStates(Mapping[str, ManifestState]):
    """The states of the shards without a manifest of their own, by the names of their directories. Thread-safe.

    A lookup raises CorruptData if the entry is malformed.
    """

    def __init__(self, store_directory: str) -> None:
        self._store_directory = store_directory
        self._lock = threading.Lock()
        self._sections: dict[SectionKey, bytes] = {}
        self._expanded: tuple[bytes | None, Entries] = None, {}  # the last section, because a start reads them in order

    def _entry(self, name: str) -> msgspec.Raw | None:
        section = self._sections.get(_section_named(name))
        expanded = self._expanded
        if expanded[0] is not section:
            expanded = self._expanded = section, _expand(section)
        return expanded[1].get(name)

    def __contains__(self, name: object) -> bool:
        return isinstance(name, str) and self._entry(name) is not None

    def __getitem__(self, name: str) -> ManifestState:
        entry = self._entry(name)
        if entry is None:
            raise KeyError(name)
        state = ManifestState()
        directory = f"{self._store_directory}/{name}"
        with parsing_records(directory):
            state.apply(msgspec.json.decode(entry), directory)
        return state

    def __iter__(self) -> Iterator[str]:
        for section in self._sections.copy().values():
            yield from _expand(section)

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def update(self, changes: Entries) -> None:
        """Replace the entries of some shards. `REMOVED` removes one."""
        for key, section_changes in _by_section(changes).items():
            with self._lock:
                if (section := _edited(self._sections.get(key), section_changes)) is None:
                    self._sections.pop(key, None)
                else:
                    self._sections[key] = section

    def clear(self) -> None:
        with self._lock:
            self._sections.clear()

    def members_with(self, changes: Entries) -> Iterable[bytes]:
        """Yield all entries as they are after `changes`, as comma-separated members of a JSON object."""
        sections: dict[SectionKey, bytes | None] = {**self._sections}
        for key, section_changes in _by_section(changes).items():
            sections[key] = _edited(sections.get(key), section_changes)
        return (zlib.decompress(section)[1:-1] for section in sections.values() if section is not None)
