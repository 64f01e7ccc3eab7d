"""Fuzzes a test cluster: invalid input must get a status code or close only the sender's connection.

    python -m tests.conformance.fuzz [--minutes 1] [--seed 1] [--nodes 1]

Sends mutated transcript statements, random text, huge statements, and malformed frames in both Thrift protocols. After
each round, a new session must work, and the logs must show no internal error. The last output line is a JSON summary.
Exits with 0 only if all checks pass.
"""

from __future__ import annotations

import argparse
import json
import random
import re
import socket
import struct
import sys
import tempfile
import time
from pathlib import Path

from tests.support.processes import Processes
from tests.support.replay import TranscriptSession, cases

HERE = Path(__file__).parent


HOST = "127.0.0.1"
RESPONSE_S_MAX = 60
ROUND_REQUESTS = 60  # statements and frames per round
SCHEMA = [
    "SET STORAGE GROUP TO root.fz",
    *(
        f"CREATE TIMESERIES root.fz.d{d}.s{s} WITH DATATYPE={kind}"
        for d in range(2)
        for s, kind in enumerate(("INT32", "INT64", "FLOAT", "DOUBLE", "BOOLEAN", "TEXT"))
    ),
    *(f"INSERT INTO root.fz.d0(time, s0, s3, s4, s5) VALUES ({t}, {t}, {t}.5, true, 'x{t}')" for t in range(20)),
]
# These statements could lock the fuzzer out.
EXCLUDED = re.compile(r"password|user|system", re.IGNORECASE)


def seed_statements() -> list[list[str]]:
    """Return the tokens of each transcript statement, with its paths changed to the fuzzer's database."""
    statements = []
    for path in sorted((HERE / "transcripts").glob("*.transcript")):
        for case in cases(path):
            text = re.sub(r"root\.[a-z0-9]+(?=[. ,)]|$)", "root.fz", case.statement)
            if not EXCLUDED.search(text):
                statements.append(re.findall(r"\s+|\w+|.", text))
    return statements


def mutated_statement(rng: random.Random, corpus: list[list[str]]) -> str:
    tokens = list(rng.choice(corpus))
    for _ in range(rng.randint(0, 4)):
        index = rng.randrange(len(tokens))
        match rng.randrange(6):
            case 0 if len(tokens) > 1:
                del tokens[index]
            case 1:
                tokens.insert(index, rng.choice(tokens))
            case 2:
                tokens[index] = rng.choice(rng.choice(corpus))
            case 3:
                tokens.insert(index, chr(rng.choice((0, 10, 39, 34, 92, 96, 0x4E2D, rng.randrange(1, 0xD000)))))
            case 4:
                tokens[index] = rng.choice(
                    ("-1", "0", "9" * 30, "1e400", "NaN", "*", "root", "now()", "''", "1mo", "()")
                )
            case _:
                tokens = tokens[: index + 1] + rng.choice(corpus)[-6:]
    return "".join(tokens)


def huge_statement(rng: random.Random) -> str:
    n = rng.randint(1_000, 400_000)
    return rng.choice(
        [
            "SELECT a FROM root.fz WHERE " + "(" * n,
            "SELECT a FROM root.fz WHERE " + "NOT (" * n + "a > 1" + ")" * n,
            "SELECT s0 FROM root.fz.d0 WHERE " + " or ".join(["s0 > 1"] * (n // 20)),
            "SELECT s0 FROM root.fz.d0 WHERE s0 in (" + ", ".join(["1"] * (n // 4)) + ")",
            "SELECT " + ", ".join(["s0"] * (n // 10)) + " FROM root.fz.d0",
            "SELECT s0 FROM " + ", ".join(["root.fz.*"] * (n // 40)),
            "SELECT s0 FROM root.fz" + ".*" * n,
            "SELECT s5 FROM root.fz.d0 WHERE s5 REGEXP '" + "(a*)*" * min(n, 50) + "b'",
            "SELECT s5 FROM root.fz.d0 WHERE s5 LIKE '" + "%a" * min(n, 300) + "'",
            "SELECT count(s0) FROM root.fz.d0 GROUP BY ([0, 9223372036854775807), 1ms)",
            "SELECT count(s0) FROM root.fz.d0 GROUP BY ([0, 9223372036854775807), 1mo)",
            "INSERT INTO root.fz.d0(time" + ", s0" * n + ") VALUES (1" + ", 1" * n + ")",
            "DELETE FROM " + ", ".join(["root.fz.d0.s0"] * (n // 200)) + " WHERE time = 99",
            "'" + "\\'" * n,
            rng.choice("'\"([{") * n,
        ]
    )


def noise(rng: random.Random) -> str:
    return rng.randbytes(rng.randint(0, 300)).decode(rng.choice(("latin-1", "utf-8")), "replace")


class StatementSender:
    """Sends statements through one session. `send` returns a description of the failure, or an empty string."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._peer = TranscriptSession(HOST, port, {})

    def send(self, text: str, call: str) -> str:
        peer = self._peer
        types = peer.types
        try:
            response = getattr(peer.client, call)(
                types.TSExecuteStatementReq(peer.session, text, peer.statement, 100, 20_000)
            )
            code = response.status.code
            if code == 500 and "Exception occurred while" in (response.status.message or ""):
                return f"{code}: {response.status.message[:300]}"
            if response.columns is not None:
                peer.client.closeOperation(types.TSCloseOperationReq(peer.session, response.queryId, peer.statement))
        except Exception as error:
            self._peer = TranscriptSession(HOST, self._port, {})
            return repr(error)
        return ""

    def close(self) -> None:
        self._peer.close()


def valid_frame(session: int, statement: int, compact: bool, text: str) -> bytes:
    from iotdb.thrift.rpc import TSIService, ttypes
    from thrift.protocol import TBinaryProtocol, TCompactProtocol
    from thrift.transport import TTransport

    buffer = TTransport.TMemoryBuffer()
    make = TCompactProtocol.TCompactProtocol if compact else TBinaryProtocol.TBinaryProtocol
    client = TSIService.Client(make(buffer))
    client.send_executeStatement(ttypes.TSExecuteStatementReq(session, text, statement, 100))
    data = buffer.getvalue()
    return struct.pack(">I", len(data)) + data


def malformed_frame(rng: random.Random, good: bytes) -> bytes:
    data = bytearray(good)
    match rng.randrange(8):
        case 0:
            return bytes(data[: rng.randrange(len(data))])
        case 1:
            for _ in range(rng.randint(1, 5)):
                data[rng.randrange(4, len(data))] = rng.randrange(256)
        case 2:
            return struct.pack(">I", rng.choice((0, 1, 0x7FFFFFFF, 0xFFFFFFFF, 600_000_000))) + bytes(data[4:])
        case 3:
            index = rng.randrange(4, len(data) - 4)
            data[index : index + 4] = rng.choice((b"\x7f\xff\xff\xff", b"\xff\xff\xff\xff", b"\x00\x10\x00\x00"))
        case 4:
            inner = rng.randbytes(rng.randint(1, 400))
            return struct.pack(">I", len(inner)) + inner
        case 5:
            inner = rng.choice((b"\x80\x01\x00\x01", b"\x82\x21\x01")) + rng.randbytes(rng.randint(0, 60))
            return struct.pack(">I", len(inner)) + inner
        case 6:
            nested = b"\x0c\x00\x01" * rng.randint(1, 100_000)
            inner = b"\x80\x01\x00\x01\x00\x00\x00\x10executeStatement\x00\x00\x00\x01" + nested
            return struct.pack(">I", len(inner)) + inner
        case _:
            return b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
    return bytes(data)


def send_frame(port: int, frame: bytes) -> str:
    """Send a frame, and return an error message if the server does not close the connection in time."""
    try:
        with socket.create_connection((HOST, port), timeout=RESPONSE_S_MAX) as link:
            link.sendall(frame)
            link.shutdown(socket.SHUT_WR)
            while link.recv(65_536):
                pass
    except TimeoutError:
        return f"no response or disconnect within {RESPONSE_S_MAX} s to {frame[:40]!r}..."
    except OSError:
        pass  # the server closed the connection before the whole frame was sent
    return ""


def check_health(port: int) -> str:
    """Check that a new session can write and read. Return an error message, or an empty string."""
    try:
        peer = TranscriptSession(HOST, port, {})
        for text in ("SET SYSTEM TO WRITABLE", "DELETE STORAGE GROUP root.fz", *SCHEMA):
            peer.run_sql(text)
        result = peer.run_sql("SELECT count(s0) FROM root.fz.d0")
        peer.close()
    except Exception as error:
        return f"another session: {error!r}"
    return "" if result == ["count(root.fz.d0.s0):INT64", "20"] else f"another session received {result}"


def run_round(cluster: Processes, corpus: list[list[str]], seed: int) -> tuple[int, list[str]]:
    """Run one round of fuzzing. Return the number of requests and the failures."""
    rng = random.Random(seed)
    port = rng.choice(cluster.ports)
    failures = [error for error in [check_health(port)] if error]
    statements = StatementSender(port)
    sent = 0
    for _ in range(ROUND_REQUESTS):
        shape = rng.random()
        if shape < 0.75:
            text = (
                mutated_statement(rng, corpus) if shape < 0.65 else noise(rng) if shape < 0.72 else huge_statement(rng)
            )
            if EXCLUDED.search(text):
                continue
            call = rng.choice(
                ("executeStatement", "executeStatement", "executeQueryStatement", "executeUpdateStatement")
            )
            failure = statements.send(text, call)
            shown = text if len(text) < 300 else text[:200] + f"... ({len(text)} characters)"
        else:
            good = valid_frame(1, 1, rng.random() < 0.3, mutated_statement(rng, corpus))
            frame = malformed_frame(rng, good)
            failure, shown = send_frame(port, frame), repr(frame[:100])
        sent += 1
        if failure:
            failures.append(f"seed {seed}: {shown}\n    {failure}")
    statements.close()
    return sent, failures


def run(cluster: Processes, seconds: float, seed: int) -> tuple[int, list[str]]:
    corpus = seed_statements()
    deadline = time.monotonic() + seconds
    sent, failures, index = 0, list[str](), 0
    while time.monotonic() < deadline and not failures:
        more, failures = run_round(cluster, corpus, seed * 100_000 + index)
        sent, index = sent + more, index + 1
    failures += [error for error in [check_health(port) for port in cluster.ports] if error]
    failures += cluster.complaints()
    return sent, failures


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=1.0)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--nodes", type=int, default=1)
    options = parser.parse_args()
    print(f"sends nonsense to {options.nodes} node(s) for {options.minutes} min; ends what it starts")
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as scratch, Processes(Path(scratch), options.nodes) as cluster:
        sent, failures = run(cluster, options.minutes * 60, options.seed)
        if failures:
            print(*failures[:20], sep="\n")
            print(cluster.tails(40))
    figures = {"target": "fuzz", "ok": not failures, "sent": sent, "wrong": len(failures), "seed": options.seed}
    print(json.dumps({**figures, "seconds": round(time.monotonic() - began, 1)}))
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
