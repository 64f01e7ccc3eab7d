"""Replays transcripts against a server. A transcript holds statements and the results that Apache IoTDB returned.

    python -m tests.support.replay [--flush N] HOST:PORT[,PORT...] FILE...

The files use the ports in turn. `--flush N` runs FLUSH before every Nth statement. The exit code is 0 if every result
matches, except for the lines listed in the `differences.txt` next to the file.

A line that begins with '> ' is a statement; what follows, up to the next one, is its result: `ok`, `error CODE`, or a
header and rows with cells between ' | '. `# ...` is a comment. `@unordered` lets the rows of the next query come in any
order, `@rows` compares only their number and width, `@superset` also takes a result where the peer refused, and
`@session key=value ...` opens a new session; with `version=V_1_0` it makes the calls of clients from 1.0 on, where the
installed client has them. Columns under a wildcard may come in any order. For tables, `@session` also takes
`dialect=table` and `db=NAME`; `@refused` accepts any error, and `@wider` further columns after the written ones.

Timestamps are converted for a server whose precision is not milliseconds (`transcript_precision.py`).
"""

from __future__ import annotations

import argparse
import json
import math
import struct
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from importlib import import_module
from importlib.util import find_spec
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np

from tests.support.transcript_precision import scale_result, scale_statement
from tests.support.tsblocks import TsBlockReader

FETCH_ROWS = 1000
SUCCESS_CODES = (200, 707)
PER_MS = {"ms": 1, "us": 1_000, "ns": 1_000_000}
FIXED = {
    "BOOLEAN": ">?", "INT32": ">i", "INT64": ">q", "FLOAT": ">f", "DOUBLE": ">d", "DATE": ">i", "TIMESTAMP": ">q",
}  # fmt: skip
LOGIN_KEYS = {"version": "version", "dialect": "sql_dialect", "db": "db"}
INTERNAL_ERRORS = ("error 500", "error 305")  # internal errors up to 0.13 and from 1.0 on


@dataclass
class Case:
    """A statement with its expected result and comparison modes."""

    line: int
    statement: str
    want: list[str] = field(default_factory=list)
    modes: frozenset[str] = frozenset()
    session: dict[str, str] | None = None


def cases(path: Path) -> Iterator[Case]:
    modes: set[str] = set()
    session: dict[str, str] | None = None
    case: Case | None = None
    for number, text in enumerate(path.read_text(encoding="utf-8").splitlines(), 1):
        if text.startswith(("> ", "@")):
            if case is not None:
                yield case
                case = None
            if text.startswith("@session"):
                session = dict(word.split("=", 1) for word in text.split()[1:])
            elif text.startswith("@"):
                modes.add(text[1:].split()[0])
            else:
                case = Case(number, text[2:], [], frozenset(modes), session)
                modes, session = set(), None
        elif case is not None and text.strip() and not text.startswith("#"):
            case.want.append(text)
    if case is not None:
        yield case


class TranscriptSession:
    """A session that uses the stock client's Thrift code and formats results as transcript lines."""

    def __init__(self, host: str, port: int, settings: dict[str, str]) -> None:
        from iotdb.thrift.rpc import ttypes
        from thrift.protocol.TBinaryProtocol import TBinaryProtocolAccelerated
        from thrift.transport import TSocket, TTransport

        self.types, self.tables = ttypes, settings.get("dialect") == "table"
        socket = TSocket.TSocket(host, port)
        socket.setTimeout(60_000)
        self.transport = TTransport.TFramedTransport(socket)
        self.transport.open()
        self.client = service_module().Client(TBinaryProtocolAccelerated(self.transport))
        self.blocks = settings.get("version") == "V_1_0" and hasattr(self.client, "executeStatementV2")
        try:
            self._log_in(settings)
        except BaseException:
            self.transport.close()
            raise

    def _log_in(self, settings: dict[str, str]) -> None:
        opened = self.client.openSession(
            self.types.TSOpenSessionReq(
                client_protocol=2,
                username=settings.get("user", "root"),
                password=settings.get("password", "root"),
                zoneId=settings.get("zone", "UTC"),
                configuration={sent: settings[key] for key, sent in LOGIN_KEYS.items() if key in settings},
            )
        )
        self.refused = opened.status if opened.status.code not in SUCCESS_CODES else None
        self.session = opened.sessionId
        self.statement = 0 if self.refused else self.client.requestStatementId(self.session)

    def close(self) -> None:
        if not self.refused:
            self.client.closeSession(self.types.TSCloseSessionReq(self.session))
        self.transport.close()

    def run_sql(self, sql: str) -> list[str]:
        if self.refused:
            return [f"error {self.refused.code}"]
        request = self.types.TSExecuteStatementReq(self.session, sql, self.statement, FETCH_ROWS)
        response = (self.client.executeStatementV2 if self.blocks else self.client.executeStatement)(request)
        failure = first_failed_status(response.status)
        if failure is not None:
            return [f"error {failure.code}", f"# {failure.message}"]
        if response.columns is None:
            return ["ok"]
        return self._blocks(sql, response) if self.blocks else self._table(sql, response)

    def _blocks(self, sql: str, response: Any) -> list[str]:
        """Fetch the whole result of a V2 call and format it as transcript lines."""
        kinds = list(response.dataTypeList)
        positions = response.columnIndex2TsBlockColumnIndexList or range(len(kinds))
        header = [f"{name}:{kind}" for name, kind in zip(response.columns, kinds, strict=True)]
        if not response.ignoreTimeStamp:
            header.insert(0, "Time:INT64")
        lines, part = [" | ".join(header) or "(no columns)"], response
        while True:
            for block in part.queryResult or []:
                _, times, columns = TsBlockReader(block).block()
                shown = [] if response.ignoreTimeStamp else [[str(time) for time in times]]
                for position, kind in zip(positions, kinds, strict=True):
                    shown.append(
                        [
                            format_transcript_cell(kind, value)
                            for value in (times if position < 0 else columns[position])
                        ]
                    )
                lines += map(" | ".join, zip(*shown, strict=True))
            if not part.moreData:
                break
            fetch = self.types.TSFetchResultsReq(self.session, sql, FETCH_ROWS, response.queryId, True)
            fetch.statementId = self.statement
            part = self.client.fetchResultsV2(fetch)
            failure = first_failed_status(part.status)
            if failure is not None:
                return [f"error {failure.code}", f"# {failure.message}"]
        if response.queryId is not None:
            self.client.closeOperation(self.types.TSCloseOperationReq(self.session, response.queryId, self.statement))
        return lines

    def _table(self, sql: str, response: Any) -> list[str]:
        names, kinds = list(response.columns), list(response.dataTypeList)
        index = response.columnNameIndexMap or {name: i for i, name in enumerate(dict.fromkeys(names))}
        positions = [index[name] for name in names]
        physical = dict(zip(positions, kinds, strict=True))
        aligned = response.nonAlignQueryDataSet is None
        header = [f"{name}:{kind}" for name, kind in zip(names, kinds, strict=True)]
        if not aligned:
            header = [cell for column in header for cell in ("Time:INT64", column)]
        elif not response.ignoreTimeStamp:
            header.insert(0, "Time:INT64")
        lines = [" | ".join(header) or "(no columns)"]
        block = response.queryDataSet if aligned else response.nonAlignQueryDataSet
        while block is not None:
            rows = self._rows(block, physical, positions, response.ignoreTimeStamp, aligned)
            lines += rows
            if not rows:
                break
            fetch = self.types.TSFetchResultsReq(self.session, sql, FETCH_ROWS, response.queryId, aligned)
            more = self.client.fetchResults(fetch)
            failure = first_failed_status(more.status)
            if failure is not None:
                return [f"error {failure.code}", f"# {failure.message}"]
            if not more.hasResultSet:
                break
            block = more.queryDataSet if aligned else more.nonAlignQueryDataSet
        close = self.types.TSCloseOperationReq(self.session, response.queryId, self.statement)
        self.client.closeOperation(close)
        return lines

    def _rows(self, block: Any, kinds: dict[int, str], positions: list[int], no_time: bool, aligned: bool) -> list[str]:
        if not aligned:
            series = [
                [
                    cell
                    for (time,), value in zip(struct.iter_unpack(">q", times), cells(kinds[i], values), strict=True)
                    for cell in ((str(time), value),)
                ]
                for i, (times, values) in enumerate(zip(block.timeList, block.valueList, strict=True))
            ]
            columns = [series[position] for position in positions]
            longest = max(map(len, columns), default=0)
            padded = [column + [("null", "null")] * (longest - len(column)) for column in columns]
            return [" | ".join(cell for pair in row for cell in pair) for row in zip(*padded, strict=True)]
        count = len(block.time) // 8
        table = []
        for i, (values, bitmap) in enumerate(zip(block.valueList, block.bitmapList, strict=True)):
            present = iter(cells(kinds[i], values))
            bits = "".join(f"{byte:08b}" for byte in bitmap)
            table.append([next(present) if bits[row] == "1" else "null" for row in range(count)])
        times = [str(time) for (time,) in struct.iter_unpack(">q", block.time)]
        return [
            " | ".join(([] if no_time else [times[row]]) + [table[position][row] for position in positions])
            for row in range(count)
        ]


def service_module() -> Any:
    """Return the generated Thrift service module of the installed client."""
    name = "IClientRPCService" if find_spec("iotdb.thrift.rpc.IClientRPCService") else "TSIService"  # until 0.13
    return import_module(f"iotdb.thrift.rpc.{name}")


def first_failed_status(status: Any) -> Any:
    """Return a statement's first failure status, or None if it succeeded."""
    if status.code in SUCCESS_CODES:
        return None
    return next((sub for sub in status.subStatus or [] if sub.code not in SUCCESS_CODES), status)


def cells(kind: str, data: bytes) -> Iterator[str]:
    offset = 0
    while offset < len(data):
        if kind not in FIXED:
            (length,) = struct.unpack_from(">i", data, offset)
            yield format_transcript_cell(kind, data[offset + 4 : offset + 4 + length])
            offset += 4 + length
            continue
        (value,) = struct.unpack_from(FIXED[kind], data, offset)
        offset += struct.calcsize(FIXED[kind])
        yield format_transcript_cell(kind, value)


def format_transcript_cell(kind: str, value: Any) -> str:
    """Format a cell as it appears in transcripts."""
    if value is None:
        return "null"
    if isinstance(value, bytes):
        return (
            f"0x{value.hex()}" if kind == "BLOB" else json.dumps(value.decode("utf-8", "replace"), ensure_ascii=False)
        )
    if kind == "FLOAT":  # the shortest decimal that round-trips
        return repr(float(str(np.float32(value))))
    return str(value).lower() if kind == "BOOLEAN" else repr(value)


def same(case: Case, actual: list[str], exact_codes: bool = False) -> bool:
    """Return whether a result matches the expected one. For tables, 500 is an ordinary error: pass `exact_codes`."""
    want = case.want
    actual = [line for line in actual if not line.startswith("#")]
    if "refused" in case.modes:
        return actual[0].startswith("error") and actual[0] != "error 305"
    if "wider" in case.modes:
        actual = [" | ".join(line.split(" | ")[: want[0].count(" | ") + 1]) for line in actual]
    if want == actual or ("superset" in case.modes and want[:1] != ["ok"]):
        return True
    if len(want) == 1 and want[0] in INTERNAL_ERRORS and not exact_codes:  # any error matches an internal error
        return actual[0].startswith("error")
    if not want or len(want) != len(actual) or want[0] == "ok" or want[0].startswith("error"):
        return False
    if "rows" in case.modes:
        return want[0].count(" | ") == actual[0].count(" | ")
    header, names = want[0].split(" | "), actual[0].split(" | ")
    if header != names:
        if exact_codes or "*" not in case.statement or sorted(header) != sorted(names):
            return False
        order = [names.index(name) for name in header]
        actual = [" | ".join(line.split(" | ")[i] for i in order) for line in actual]
    # The replication factor depends on the cluster, so any number matches.
    kinds = ["REPLICAS" if "ReplicationFactor" in name else name.rsplit(":", 1)[-1] for name in header]
    left, right = want[1:], actual[1:]
    if "unordered" in case.modes:
        left, right = sorted(left), sorted(right)
    return all(same_row(kinds, a.split(" | "), b.split(" | ")) for a, b in zip(left, right, strict=True))


def same_row(kinds: list[str], want: list[str], actual: list[str]) -> bool:
    return len(want) == len(actual) and all(map(same_cell, kinds, want, actual))


def same_cell(kind: str, want: str, actual: str) -> bool:
    if want == actual:
        return True
    if kind in ("FLOAT", "DOUBLE") and "null" not in (want, actual):
        a, b = float(want), float(actual)
        tolerance = 1e-6 if kind == "FLOAT" else 1e-12
        return (math.isnan(a) and math.isnan(b)) or math.isclose(a, b, rel_tol=tolerance, abs_tol=1e-300)
    if kind in ("TEXT", "STRING") and want.startswith('"{') and actual.startswith('"{'):
        return same_object(json.loads(want), json.loads(actual))
    return kind == "REPLICAS" and actual.isdigit()


def same_object(want: str, actual: str) -> bool:
    """Return whether two strings encode the same JSON object, ignoring key order."""
    try:
        return bool(json.loads(want) == json.loads(actual))
    except ValueError:
        return False


def replay(
    host: str, port: int, path: Path, before: Callable[[int], None] | None = None, most: int | None = None
) -> tuple[int, list[str]]:
    """Replay a transcript, and return the number of matching results and a description of each mismatch.

    `before` is called with the index of each statement before it runs. `most` limits the number of statements.
    """
    peer = TranscriptSession(host, port, {})
    per_ms = PER_MS[peer.client.getProperties().timestampPrecision]
    right, wrong = 0, []
    for number, case in enumerate(islice(cases(path), most)):
        if before is not None:
            before(number)
        if case.session is not None:
            peer.close()
            peer = TranscriptSession(host, port, case.session)
        case = replace(case, statement=scale_statement(case.statement, per_ms), want=scale_result(case.want, per_ms))
        actual = peer.run_sql(case.statement)
        if same(case, actual, peer.tables):
            right += 1
        else:
            shown = "\n".join(f"    want {line}" for line in case.want[:6]) + "\n"
            shown += "\n".join(f"    got  {line}" for line in actual[:6])
            wrong.append(f"{path.name}:{case.line}: {case.statement}\n{shown}")
    peer.close()
    return right, wrong


def differences(path: Path) -> set[str]:
    """Return the FILE:LINE of each deliberate difference listed in the transcript's `differences.txt`."""
    listed = path.with_name("differences.txt")
    lines = listed.read_text(encoding="utf-8").splitlines() if listed.exists() else []
    positions = {line.split()[0] for line in lines if line and not line.startswith("#")}
    return {position for position in positions if position.startswith(f"{path.name}:")}


def unexpected(path: Path, wrong: list[str]) -> list[str]:
    """Return the mismatches that `differences.txt` does not list, and its entries that no longer differ."""
    listed, seen = differences(path), {text.split(": ", 1)[0] for text in wrong}
    unlisted = [text for text in wrong if text.split(": ", 1)[0] not in listed]
    return unlisted + [
        f"{position}: matches the transcript; remove it from differences.txt" for position in sorted(listed - seen)
    ]


class Flushes:
    """A `before` hook for `replay` that runs FLUSH before every Nth statement."""

    def __init__(self, host: str, port: int, every: int) -> None:
        self.peer, self.every = TranscriptSession(host, port, {}), every

    def __call__(self, number: int) -> None:
        if number % self.every == 0:
            assert self.peer.run_sql("FLUSH") == ["ok"]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--flush", type=int, metavar="N")
    parser.add_argument("address", metavar="HOST:PORT[,PORT...]")
    parser.add_argument("files", type=Path, nargs="+", metavar="FILE")
    options = parser.parse_args()
    host, _, listed = options.address.partition(":")
    ports = [int(port) for port in listed.split(",")]
    flushes = Flushes(host, ports[0], options.flush) if options.flush else None
    failed = 0
    for index, path in enumerate(options.files):
        right, wrong = replay(host, ports[index % len(ports)], path, flushes)
        mismatches = unexpected(path, wrong)
        failed += len(mismatches)
        print(*mismatches, sep="\n", end="\n" if mismatches else "")
        print(f"{path}: {right} of {right + len(wrong)}", flush=True)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
