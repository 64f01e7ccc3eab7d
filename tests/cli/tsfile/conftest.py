"""Provides the points that Apache IoTDB returns for each sample TsFile."""

import csv
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

_PARSERS: dict[str, Callable[[str], Any]] = {
    "BOOLEAN": lambda text: text == "true",
    "FLOAT": lambda text: float(np.float32(text)),
    "DOUBLE": float,
    "TEXT": str.encode,
    "STRING": str.encode,
    "BLOB": lambda text: bytes.fromhex(text[2:]),
}


@pytest.fixture(scope="session")
def expected() -> Callable[[Path], dict[tuple[str, str, int], Any]]:
    """Return the values of a sample by series, type and time."""

    def read(sample: Path) -> dict[tuple[str, str, int], Any]:
        with sample.with_suffix(".csv").open(encoding="utf-8") as file:
            rows = list(csv.reader(file))[1:]
        return {(path, kind, int(time)): _PARSERS.get(kind, int)(value) for path, kind, time, value in rows}

    return read
