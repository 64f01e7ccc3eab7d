"""Compares the bytes per point after compaction (pcodec level 8) with lz4, zlib and Parquet.

Each data set is written as tablets, flushed several times and compacted into one file, whose size includes times,
statistics and indexes. It is then read back and compared bit for bit. lz4 and zlib (level 6) compress the times and
each column as one little-endian block, strings with their lengths. Parquet uses zstd at level 1 or 9, row groups of 1
Mi rows, and the best of its encodings for times and for values. The run fails if pyarrow is not installed.
"""

from __future__ import annotations

import io
import tempfile
import time
import zlib
from collections.abc import Callable
from dataclasses import dataclass
from itertools import product
from typing import Any

import lz4.block
import numpy as np

from bench.storage import support
from iotdb_cluster.common.columns import TextColumn, Values
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.storage import Store, StoreOptions

try:
    import pyarrow
    from pyarrow import parquet
except ImportError:
    pyarrow = None

LIMIT_S = 900
TABLET_ROWS = 10_000
FLUSHES = 8
STATES = [b"running", b"stopped", b"starting", b"idle", b"error: code 17", b"maintenance", b"unknown", b"ok"]
ENCODINGS = {
    DataType.DOUBLE: ("PLAIN", "DICTIONARY", "BYTE_STREAM_SPLIT"),
    DataType.INT64: ("PLAIN", "DICTIONARY", "BYTE_STREAM_SPLIT", "DELTA_BINARY_PACKED"),
    DataType.BOOLEAN: ("PLAIN", "RLE"),
    DataType.TEXT: ("PLAIN", "DICTIONARY", "DELTA_LENGTH_BYTE_ARRAY", "DELTA_BYTE_ARRAY"),
}
Generator = np.random.Generator


@dataclass(frozen=True)
class DataSet:
    """A data set of `columns` series of one device that share their timestamps."""

    name: str
    kind: DataType
    columns: int
    rows: int
    jitter_ms: int  # timestamps are shifted uniformly by up to this much in either direction
    target: float | None  # bytes per point
    values: Callable[[Generator, int], Values]


def repeated_strings(generator: Generator, count: int) -> TextColumn:
    return TextColumn.of([STATES[index] for index in generator.integers(0, len(STATES), count).tolist()])


def unique_strings(generator: Generator, count: int) -> TextColumn:
    orders = generator.integers(0, 1 << 40, count).tolist()
    users, durations = generator.integers(0, 30_000, count).tolist(), generator.integers(1, 500, count).tolist()
    return TextColumn.of(
        [b"order %d by user%05d took %d ms" % row for row in zip(orders, users, durations, strict=True)]
    )


DATA_SETS = (
    DataSet("2-decimal walk, sigma 1.0, every 1 s", DataType.DOUBLE, 1, 4_000_000, 0, 1.2,
        lambda g, n: support.walk(g, n, 1.0, 2)),
    DataSet("2-decimal walk, sigma 1.0, 10 series, 1 s +- 10 ms", DataType.DOUBLE, 10, 1_000_000, 10, 1.2,
        lambda g, n: support.walk(g, n, 1.0, 2)),
    DataSet("full-precision walk, sigma 1.0, every 1 s", DataType.DOUBLE, 1, 4_000_000, 0, 7.3,
        lambda g, n: support.walk(g, n, 1.0, None)),
    DataSet("INT64 counter, steps Poisson(5), every 1 s", DataType.INT64, 1, 4_000_000, 0, 1.0,
        lambda g, n: np.cumsum(g.poisson(5, n)).astype(np.int64)),
    DataSet("INT64 counter, steps Poisson(5), 1 s +- 10 ms", DataType.INT64, 1, 2_000_000, 10, None,
        lambda g, n: np.cumsum(g.poisson(5, n)).astype(np.int64)),
    DataSet("BOOLEAN, flips with p = 0.01, every 1 s", DataType.BOOLEAN, 1, 4_000_000, 0, None,
        lambda g, n: np.cumsum(g.random(n) < 0.01) % 2 == 1),
    DataSet("TEXT, 8 states at random, every 1 s", DataType.TEXT, 1, 1_000_000, 0, None, repeated_strings),
    DataSet("TEXT, an order each of about 34 bytes, every 1 s", DataType.TEXT, 1, 500_000, 0, None, unique_strings),
)  # fmt: skip


def raw(values: Values) -> bytes:
    if isinstance(values, TextColumn):
        return values.lengths.astype("<u4").tobytes() + values.packed()
    return values.tobytes()


def stored_size(data_set: DataSet, times: np.ndarray, columns: list[Values]) -> tuple[int, float]:
    """Store and verify a data set. Return the size of the compacted file and the compaction's CPU ns per point."""
    names = tuple(f"s{index}" for index in range(data_set.columns))
    with tempfile.TemporaryDirectory() as directory:
        store = Store.open(RealFileSystem(), directory, StoreOptions(compaction_files_min=2))
        store.open_shard(support.SHARD, (1, 0))
        tablets = list(support.tablets("root.bench.d", names, data_set.kind, times, columns, TABLET_ROWS))
        for number, tablet in enumerate(tablets, 1):
            store.write(support.SHARD, 1, number, [tablet])
            if number % -(-len(tablets) // FLUSHES) == 0 or number == len(tablets):
                support.flush(store)
        seconds = support.compact(store)
        if len(store.files_of(support.SHARD)) != 1:
            raise SystemExit(f"{len(store.files_of(support.SHARD))} files after compaction")
        with store.reader(support.SHARD) as reader:
            for name, values in zip(names, columns, strict=True):
                index = 0
                for read_times, read_values in reader.read(
                    "root.bench.d", name, data_set.kind, -(1 << 63), (1 << 63) - 1
                ):
                    part = values[index : index + len(read_times)]
                    if raw(part) != raw(read_values) or not np.array_equal(
                        read_times, times[index : index + len(read_times)]
                    ):
                        raise SystemExit(f"{data_set.name}: what is read back differs near row {index}")
                    index += len(read_times)
                if index != data_set.rows:
                    raise SystemExit(f"{data_set.name}: {index} rows of {data_set.rows} came back")
        size = support.file_bytes(store)
        store.close()
    return size, seconds / (data_set.rows * data_set.columns) * 1e9


def parquet_bytes(data_set: DataSet, times: np.ndarray, columns: list[Values]) -> tuple[int, str]:
    """Return the size of the smallest Parquet file for a data set, and a description of its settings."""
    arrays = {"time": pyarrow.array(times)}
    for index, values in enumerate(columns):
        if isinstance(values, TextColumn):
            offsets = pyarrow.py_buffer((values.offsets - values.offsets[0]).astype(np.int32).tobytes())
            arrays[f"s{index}"] = pyarrow.StringArray.from_buffers(
                len(values), offsets, pyarrow.py_buffer(values.packed())
            )
        else:
            arrays[f"s{index}"] = pyarrow.array(values)
    table = pyarrow.table(arrays)
    forms = list(product(("PLAIN", "DELTA_BINARY_PACKED"), ENCODINGS[data_set.kind]))
    sizes = sorted((parquet_size(table, *form, 1), *form) for form in forms)
    # The level hardly affects the ranking of encodings, so only the best two are tried at level 9.
    sizes += [
        (parquet_size(table, time_encoding, value_encoding, 9), time_encoding, value_encoding)
        for _, time_encoding, value_encoding in sizes[:2]
    ]
    size, time_encoding, value_encoding = min(sizes)
    return size, f"{value_encoding}, times {time_encoding}, zstd {1 if sizes.index(min(sizes)) < len(forms) else 9}"


def parquet_size(table: Any, time_encoding: str, value_encoding: str, level: int) -> int:
    encodings = {"time": time_encoding}
    dictionary = table.column_names[1:] if value_encoding == "DICTIONARY" else []
    if value_encoding != "DICTIONARY":
        encodings.update(dict.fromkeys(table.column_names[1:], value_encoding))
    sink = io.BytesIO()
    parquet.write_table(
        table, sink, compression="zstd", compression_level=level, use_dictionary=dictionary,
        column_encoding=encodings, row_group_size=1 << 20, dictionary_pagesize_limit=1 << 24,
    )  # fmt: skip
    return len(sink.getvalue())


def measure(data_set: DataSet, small: bool) -> dict[str, Any]:
    rows = max(200_000, data_set.rows // 10) if small else data_set.rows
    data_set = DataSet(
        data_set.name, data_set.kind, data_set.columns, rows, data_set.jitter_ms, data_set.target, data_set.values
    )
    generator = np.random.default_rng(support.SEED)
    times = support.START_MS + np.arange(rows) * 1_000
    if data_set.jitter_ms:
        times = times + generator.integers(-data_set.jitter_ms, data_set.jitter_ms + 1, rows)
    columns = [data_set.values(generator, rows) for _ in range(data_set.columns)]
    points = rows * data_set.columns
    size, nanoseconds = stored_size(data_set, times, columns)
    blocks = [times.tobytes(), *(raw(values) for values in columns)]
    result: dict[str, Any] = {
        "row": data_set.name,
        "points": points,
        "ours": round(size / points, 4),
        "target": data_set.target,
        "lz4": round(sum(len(lz4.block.compress(block)) for block in blocks) / points, 4),
        "zlib": round(sum(len(zlib.compress(block, 6)) for block in blocks) / points, 4),
        "raw": round(sum(map(len, blocks)) / points, 4),
        "compaction_ns_per_point": round(nanoseconds, 1),
    }
    if pyarrow is not None:
        parquet_total, settings = parquet_bytes(data_set, times, columns)
        result.update(parquet=round(parquet_total / points, 4), parquet_form=settings)
    return result


def main() -> None:
    small = support.arguments(__doc__, LIMIT_S).small
    began = time.monotonic()
    rows, missed = [], []
    for data_set in DATA_SETS:
        result = measure(data_set, small)
        rows.append(result)
        print(
            f"{data_set.name}: {result['ours']} bytes a point; Parquet {result.get('parquet', 'skipped')}", flush=True
        )
        if data_set.target is not None and result["ours"] > data_set.target:
            missed.append(f"{data_set.name}: {result['ours']} bytes a point, the target is {data_set.target}")
        others = {name: result[name] for name in ("lz4", "zlib", "parquet") if name in result}
        missed += [f"{data_set.name}: {name} takes {size}" for name, size in others.items() if size <= result["ours"]]
    figures: dict[str, Any] = {"rows": rows, "victoriametrics_2_decimal_walk": 1.3}
    if pyarrow is None:
        figures["skipped"] = "pyarrow is not installed: pip install -r requirements/bench.txt"
        missed.append("Parquet was not compared")
    support.finish("storage_size", began, missed, figures)


if __name__ == "__main__":
    main()
