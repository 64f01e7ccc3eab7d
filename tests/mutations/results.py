"""Stores the outcome of each test as soon as it is known, so that no run repeats it."""

from enum import StrEnum
from pathlib import Path

import msgspec


class Outcome(StrEnum):
    """How a test ended."""

    PASSED = "passed"
    FAILED = "failed"
    UNUSABLE = "unusable"  # it did not run, or its failure could not be attributed to the mutation


class Attempt(msgspec.Struct, frozen=True):
    """One run of a test."""

    test: str
    outcome: Outcome
    seconds: float
    detail: str = ""


def append_attempt(path: Path, attempt: Attempt) -> None:
    with path.open("ab") as file:
        file.write(msgspec.json.encode(attempt) + b"\n")


def decode_attempts(lines: bytes) -> list[Attempt]:
    """Decode the complete lines. The last one may still be being written."""
    return [msgspec.json.decode(line, type=Attempt) for line in lines.split(b"\n")[:-1]]


class AttemptLog:
    """A file of attempts, one per line."""

    def __init__(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()
        self._path = path
        self.attempts = {attempt.test: attempt for attempt in decode_attempts(path.read_bytes())}

    def add(self, attempt: Attempt) -> None:
        append_attempt(self._path, attempt)
        self.attempts[attempt.test] = attempt
