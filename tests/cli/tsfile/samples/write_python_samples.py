"""Defines the content of `python_*.tsfile`. Run it in this directory, with the package tsfile 2.5.0, to write them."""

import random
from datetime import date
from typing import Any

ROWS = 120
SETTINGS = {
    "python_default": {},
    "python_rlbe": {"float": "RLBE", "double": "RLBE", "int32": "RLBE", "int64": "RLBE"},
    "python_camel_lzo": {"double": "CAMEL"},
    "python_sprintz": {"int64": "SPRINTZ"},
}


def site(row: int) -> str | None:
    return ("north", None, "south")[row // 20 % 3]


def fields(row: int, sample: str = "") -> dict[str, Any]:
    """Return the values of a row that are not null. Each column is named after its type."""
    number = row * row * 7919 % 1009 - 500
    noise = random.Random(0).randbytes(300)
    values = {
        "boolean": number > 0,
        "int32": number,
        "int64": number * 10**9,
        "float": number / 4,
        "double": (number / 100, number / 7, number * 1e30, 0.0, 0.0, number / 8)[row % 6],
        "text": f"é{number}",
        "string": "ab" * (row % 5),
        "timestamp": 1_700_000_000_000 + number,
        "date": date(2024, 2, 1 + row % 29),
        "blob": noise + bytes(20_000) + noise if row == 0 else noise[row : row + 3],  # long and distant matches
    }
    if sample == "python_sprintz":  # the library refuses this encoding for TIMESTAMP
        return {"int64": values["int64"]}
    return {name: value for index, (name, value) in enumerate(values.items()) if row % 11 != index + 1}


def write(sample: str) -> None:
    import tsfile

    types = {name: tsfile.TSDataType[name.upper()] for name in fields(0, sample)}
    columns = [tsfile.ColumnSchema("site", tsfile.TSDataType.STRING, tsfile.ColumnCategory.TAG)]
    columns += map(tsfile.ColumnSchema, types, types.values())
    settings = {f"{kind}_encoding_type_": tsfile.TSEncoding[name] for kind, name in SETTINGS[sample].items()}
    if sample.endswith("lzo"):
        settings["default_compression_type_"] = tsfile.Compressor.LZO
    tsfile.set_tsfile_config(settings)
    with tsfile.TsFileTableWriter(f"{sample}.tsfile", tsfile.TableSchema("pumps", columns)) as writer:
        for start in range(0, ROWS, 60):
            tablet = tsfile.Tablet(["site", *types], [tsfile.TSDataType.STRING, *types.values()], 60)
            for index, row in enumerate(range(start, start + 60)):
                tablet.add_timestamp(index, row)
                for name, value in {"site": site(row), **fields(row, sample)}.items():
                    if value is not None:
                        tablet.add_value_by_name(name, index, value)
            writer.write_table(tablet)
            writer.flush()


if __name__ == "__main__":
    for sample_name in SETTINGS:
        write(sample_name)
