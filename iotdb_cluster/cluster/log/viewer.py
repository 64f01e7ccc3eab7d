"""Dumps a log directory or segment file, as JSON objects ("facts") or as lines of text.

It changes nothing. Corrupt parts are reported and skipped.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator
from typing import Any

from iotdb_cluster.cluster.log.record import (
    CompactRecord,
    ConfigurationRecord,
    InstallRecord,
    Record,
    StateRecord,
    decode_entries,
)
from iotdb_cluster.cluster.log.recovery import ScannedAppend, ScannedBatch, load_accepted, scan, scan_segment
from iotdb_cluster.cluster.log.segment import Segment, open_segment, segment_number, segment_numbers
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.raft import EntryType
from iotdb_cluster.runtime.world import FileSystem

Fact = dict[str, Any]


def log_facts(files: FileSystem, path: str, entries: Callable[[bytes], str] | None = None) -> Iterator[Fact]:
    """Yield a JSON object for each segment, batch and record of a log directory or segment file, and for its end.

    If `entries`, a function that describes a payload, is given, also yield one per entry. Raises OSError if the path
    does not exist.
    """
    number = segment_number(posixpath.basename(path))
    directory = path if number is None else posixpath.dirname(path) or "."
    if number is None and not segment_numbers(files, path):
        raise FileNotFoundError(f"{path} is neither a log segment nor a directory with log segments")

    segments: list[Segment] = []
    all_batches: list[ScannedBatch] = []
    try:
        for listed in segment_numbers(files, directory) if number is None else [number]:
            yield from _segment_facts(files, directory, listed, segments, all_batches)

        # Only a whole log can be checked for holes: the batches that one segment lacks may be in another.
        oldest, end = 0, None
        if number is None:
            try:
                result = scan(segments, load_accepted(files, directory), False)
                end = result.chain[-1] if result.chain else None
                oldest = result.chain[0].header.sequence if result.chain else 0
                yield from ({"what": "lost", "first": first, "last": last} for first, last in result.lost)
            except CorruptData as exception:
                yield {"what": "corrupt", "text": str(exception)}
        else:
            end = max((batch for batch in all_batches if batch.records is not None), key=_sequence, default=None)

        # Torn and released batches are listed too, because they help to explain a log that recovery rejects.
        for batch in sorted(all_batches, key=lambda batch: (batch.header.sequence, batch.segment.number, batch.offset)):
            yield _batch_fact(batch, oldest)
            for record in batch.records or ():
                yield {"what": "record", "batch": batch.header.sequence, **_record_fact(record)}
                if isinstance(record, ScannedAppend) and entries is not None:
                    yield from _entry_facts(batch.segment, record, entries)

        if end is not None:
            location = {"path": end.segment.path, "offset": end.end}
            yield {
                "what": "end",
                "sequence": end.header.sequence,
                "of": "log" if number is None else "file",
                **location,
            }
    finally:
        for segment in segments:
            segment.file.close()


def _sequence(batch: ScannedBatch) -> int:
    return batch.header.sequence


def _segment_facts(
    files: FileSystem, directory: str, number: int, segments: list[Segment], all_batches: list[ScannedBatch]
) -> Iterator[Fact]:
    try:
        segment = open_segment(files, directory, number)
        segments.append(segment)
        batches = scan_segment(segment)
    except CorruptData as exception:
        yield {"what": "damaged", "text": str(exception)}
        return
    all_batches.extend(batches)
    yield {
        "what": "segment",
        "path": segment.path,
        "bytes": segment.size,
        "log": f"{segment.log_id:016x}",
        "batches": len(batches),
    }


def _batch_fact(batch: ScannedBatch, oldest: int) -> Fact:
    header = batch.header
    return {
        "what": "batch",
        "sequence": header.sequence,
        "path": batch.segment.path,
        "offset": batch.offset,
        "records": header.records,
        "bytes": header.total_bytes,
        "oldest": header.oldest,
        "state": "torn or damaged" if batch.records is None else "whole" if header.sequence >= oldest else "not needed",
    }


def _record_fact(record: Record | ScannedAppend) -> Fact:
    fact: Fact = {"kind": type(record).__name__.removesuffix("Record").lower(), "replica": record.replica}
    if isinstance(record, ScannedAppend):
        last = record.first + record.entry_count - 1
        terms = [[index, term] for index, term in record.starts]
        return {
            **fact,
            "kind": "append",
            "first": record.first,
            "last": last,
            "terms": terms,
            "bytes": record.location[1],
        }
    if isinstance(record, StateRecord):
        return {**fact, **record.hard_state._asdict()}
    if isinstance(record, ConfigurationRecord):
        return {**fact, "index": record.index, "members": str(record.conf_state)}
    if isinstance(record, CompactRecord):
        return {**fact, "index": record.index, "term": record.term}
    if isinstance(record, InstallRecord):
        return {**fact, "index": record.index, "term": record.term, "members": str(record.conf_state)}
    return fact


def _entry_facts(segment: Segment, run: ScannedAppend, text: Callable[[bytes], str]) -> Iterator[Fact]:
    position, length, _ = run.location
    try:
        entries = decode_entries(segment.file.read(position & 0xFFFFFFFF, length))
    except CorruptData as exception:
        yield {"what": "damaged", "text": f"{segment.path} offset {position & 0xFFFFFFFF}: {exception}"}
        return
    for index, (term, kind, data) in enumerate(zip(entries.terms, entries.kinds, entries.data, strict=True), run.first):
        normal = kind == EntryType.NORMAL
        label = text(data) if normal and data else "empty" if normal else EntryType(kind).name.lower().replace("_", " ")
        yield {"what": "entry", "replica": run.replica, "index": index, "term": term, "bytes": len(data), "text": label}


# --- text output ------------------------------------------------------------------------------------------------------


def describe(files: FileSystem, path: str, entries: Callable[[bytes], str] | None = None) -> Iterator[str]:
    """Yield the contents of a log directory or segment file as lines of text. See `log_facts`."""
    for fact in log_facts(files, path, entries):
        yield fact_line(fact)


def fact_line(fact: Fact) -> str:
    return _LINES[fact["what"]](fact)


def _record_line(fact: Fact) -> str:
    start = f"  replica {fact['replica']}: "
    kind = fact["kind"]
    if kind == "append":
        terms = ", ".join(f"{term} from {index}" for index, term in fact["terms"])
        return f"{start}append {fact['first']}..{fact['last']}, term {terms}, {fact['bytes']} bytes"
    if kind == "state":
        return f"{start}state term {fact['term']}, vote {fact['vote']}, commit {fact['commit']}"
    if kind == "configuration":
        return f"{start}configuration {fact['members']}"
    if kind == "compact":
        return f"{start}compact to {fact['index']}, term {fact['term']}"
    if kind == "install":
        return f"{start}install {fact['index']}, term {fact['term']}, {fact['members']}"
    return start + str(kind)


_LINES: dict[str, Callable[[Fact], str]] = {
    "segment": lambda f: f"{f['path']}: {f['bytes']} bytes, log {f['log']}, {f['batches']} batches",
    "damaged": lambda f: f"corrupt: {f['text']}",
    "corrupt": lambda f: f"corrupt: {f['text']}",
    "lost": lambda f: f"batches {f['first']} to {f['last']} are lost (accepted loss)",
    "batch": lambda f: (
        f"batch {f['sequence']} at {f['path']} offset {f['offset']}: {f['records']} records, {f['bytes']} bytes, "
        f"oldest needed {f['oldest']}, {f['state']}"
    ),
    "record": _record_line,
    "entry": lambda f: f"    {f['index']} term {f['term']}: {f['bytes']} bytes, {f['text']}",
    "end": lambda f: f"the {f['of']} ends after batch {f['sequence']}, at {f['path']} offset {f['offset']}",
}
