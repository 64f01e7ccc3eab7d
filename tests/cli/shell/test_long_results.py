"""Pages that are formatted together, with Arrow, have the same text as pages that are formatted value by value."""

import random
import struct
from collections.abc import Iterator
from datetime import UTC, timedelta, timezone
from typing import Any
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from iotdb_cluster.cli.client.connection import Disconnected, PageColumn, ResultPage
from iotdb_cluster.cli.shell import cells
from iotdb_cluster.cli.shell.formatting import FORMATS, format_pages, group_pages, repaginate
from iotdb_cluster.cli.shell.times import TimeFormat
from iotdb_cluster.common.columns import Column, TextColumn
from iotdb_cluster.common.precision import PER_SECOND
from iotdb_cluster.common.value_types import ClientType, DataType

WORDS = (
    *(
        "",
        "a",
        "pump 7",
        "7",
        " ",
        ",",
        '"',
        "\\",
        "\\,",
        "\n",
        "\r",
        "\t",
        "\x1b",
        "\x7f",
        "\x85",
        "\u2028",
        "漢",
        "é",
    ),
    *(
        "=",
        "+",
        "-",
        "@",
        "'",
        "#",
        "(",
        ".",
        "＝",
        "∞",
        "👩‍🔬",
        "NaN",
        "null",
        "N/A",
        "None",
        "TRUE",
        "inf",
        "missing",
    ),
)
NUMBERS = 0.0, -0.0, 1.0, 1e-3, 9.99e-4, 1e7, 9_999_999.5, 1e9, 1e21, 1e23, 5e-324, 1.4e-45, np.inf, -np.inf, np.nan
ZONES = UTC, ZoneInfo("Europe/Berlin"), ZoneInfo("Africa/Monrovia"), timezone(-timedelta(hours=3, minutes=30))


def random_value(rng: random.Random, kind: ClientType, precision: str) -> Any:
    match kind:
        case ClientType.TEXT | ClientType.STRING:
            return "".join(rng.choices(WORDS, k=rng.choice([1, 1, 2, 3]))).encode() + b"\xe6" * (rng.random() < 0.03)
        case ClientType.BLOB:
            return rng.randbytes(rng.randrange(4))
        case ClientType.FLOAT | ClientType.DOUBLE:
            layout = "f" if kind is ClientType.FLOAT else "d"
            (bits,) = struct.unpack(layout, rng.randbytes(struct.calcsize(layout)))
            scaled = round(rng.uniform(-10, 10), rng.randrange(18)) * 10.0 ** rng.randint(-8, 12)
            return rng.choice([rng.choice(NUMBERS), bits, scaled, scaled, 2.0 ** rng.randint(-140, 120)])
        case ClientType.TIMESTAMP:
            recent = rng.randrange(-4 * 10**9 * PER_SECOND[precision], 4 * 10**9 * PER_SECOND[precision])
            return rng.choice([recent, recent, rng.randrange(-5, 5), rng.randrange(-(2**63), 2**63), -(2**63)])
        case ClientType.DATE:
            return rng.choice([20_260_131, 10_000_101, 99_991_231, 9_990_101, 0, -1_234_567, 1_234_567_890])
    bits = {ClientType.BOOLEAN: 0, ClientType.INT32: 31, ClientType.INT64: 63}[kind]
    return rng.randrange(-(2**bits), 2**bits) >> rng.randint(0, bits)


def random_result(rng: random.Random, precision: str) -> ResultPage:
    rows = rng.choice([1, 30, 100])
    kinds = rng.choices(list(ClientType)[:10], k=rng.choice([1, 3, 5]))
    has_time = rng.random() < 0.4
    columns = []
    for index, kind in enumerate([ClientType.TIMESTAMP] * has_time + kinds):
        values = [random_value(rng, kind, precision) for _ in range(rows)]
        stored = kind.stored_type
        array = TextColumn.of(values) if stored is DataType.TEXT else np.array(values).astype(stored.dtype)
        null_share = rng.choice([0, 0, 0.2, 0.2, 1])
        column = Column(stored, array, np.array([rng.random() >= null_share for _ in values]) if null_share else None)
        is_time = has_time and not index
        columns.append(PageColumn(rng.choice(WORDS[:30]), column, is_time, None if is_time else kind))
    return ResultPage(columns, rows)


def random_case(seed: int) -> tuple[list[ResultPage], TimeFormat, dict[str, bool]]:
    rng = random.Random(seed)
    precision = rng.choice(["ms", "us", "ns"])
    pages = list(repaginate(iter([random_result(rng, precision)]), rng.choice([0, 7, 40])))
    times = TimeFormat(rng.choice(["default", "default", "long", 'EEE, yyyy"年" HH:mm']), precision, rng.choice(ZONES))
    return pages, times, {"quote_empty": rng.random() < 0.7, "formula_escape": rng.random() < 0.7}


@pytest.mark.parametrize("style", FORMATS)
def test_generated_pages_have_the_same_text_together(style: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for seed in range(100):
        pages, times, options = random_case(seed)
        monkeypatch.setattr(cells, "ARROW_ROWS_MIN", 1_000)
        expected = [format_pages([page], style, times, page is pages[0], **options)[0] for page in pages]
        monkeypatch.setattr(cells, "ARROW_ROWS_MIN", 1)
        assert format_pages(pages, style, times, True, **options) == expected, seed


def test_pages_before_a_failure_are_not_lost() -> None:
    def pages() -> Iterator[ResultPage]:
        yield from [ResultPage([PageColumn("n", Column.of(DataType.INT64, [1]))], 1)] * 6
        raise Disconnected("the server has gone")

    groups = group_pages(pages(), 20)
    assert [len(next(groups)) for _ in range(3)] == [1, 3, 2]
    with pytest.raises(Disconnected):
        next(groups)
