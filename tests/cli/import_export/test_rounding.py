"""Import does not round a large integer or an identifier unless the user chose the type."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cli.import_export.files.inputs import expand_sources
from iotdb_cluster.cli.import_export.files.options import DataFileError, Options
from iotdb_cluster.cli.import_export.files.plan import check_rounding
from iotdb_cluster.cli.import_export.files.planning import plan_file
from iotdb_cluster.common.value_types import ClientType

Load = Callable[..., Any]
T1, T2 = "2024-03-14T10:00:00Z", "2024-03-14T10:01:00Z"
ODD = str(2**53 + 1)


def table(name: str, first: str, second: str) -> str:
    return f"time;{name}\n{T1};{first}\n{T2};{second}\n"


def json_lines(name: str, first: str, second: str) -> str:
    return f'{{"time":"{T1}","{name}":{first}}}\n{{"time":"{T2}","{name}":{second}}}\n'


@pytest.mark.parametrize(
    ("write", "name", "first", "second"),
    [
        (table, "n", ODD, "1.5"),
        (table, "n", f"-{ODD}", "1,5"),
        (table, "n", f"{ODD}.0", "2"),
        (table, "n", "9 007 199 254 740 993", "1.5"),
        (table, "n", "18,446,744,073,709,551,615", "2"),
        (table, "n", f"{2**64 + 1} Wh", "2 Wh"),
        (table, "order_id", "20240314.123456789012", "20240314.5"),
        (json_lines, "n", ODD, "1.5"),
        (json_lines, "lotId", "20240314.123456789012", "20240314.5"),
    ],
)
def test_import_requires_explicit_type_for_number_that_would_be_rounded(
    load: Load, write: Callable[..., str], name: str, first: str, second: str
) -> None:
    content = write(name, first, second)
    with pytest.raises(DataFileError, match=f"{first} would be rounded .* --type {name}=TEXT"):
        load(content)
    assert load(content, types={name: ClientType.TEXT}).values == {f"root.f.{name}": [first, second]}


def test_explicit_double_type_permits_rounding_on_import(load: Load) -> None:
    assert load(table("n", ODD, "1.5"), types={"n": ClientType.DOUBLE}).values == {"root.f.n": [2.0**53, 1.5]}
    assert load(table("n(DOUBLE)", ODD, "1.5")).values == {"root.f.n": [2.0**53, 1.5]}


@pytest.mark.parametrize("write", [table, json_lines])
@pytest.mark.parametrize(
    "number", [str(2**53 + 2), "6.02214076e23", "1.000000000000000056e-01", "20.3333333333333333", f"{1e36:f}"]
)
def test_ordinary_floats_import_without_explicit_type(load: Load, write: Callable[..., str], number: str) -> None:
    assert load(write("n", number, "1.5")).values == {"root.f.n": [float(number), 1.5]}


@pytest.mark.parametrize("write", [table, json_lines])
def test_integers_beyond_64_bits_keep_their_digits(load: Load, write: Callable[..., str]) -> None:
    assert load(write("n", str(2**64 + 1), "2")).values == {"root.f.n": [str(2**64 + 1), "2"]}


def test_rounding_check_covers_all_values_of_a_series_across_files(load: Load) -> None:
    with pytest.raises(DataFileError, match=f"{ODD} would be rounded"):
        load(json_lines("n", ODD, "2"), "time,n\n2024-03-15T10:00:00Z,1.5\n")
    narrow = f"time,tag,value\n{T1},wh,{ODD}\n{T1},t,1.5\n"
    assert load(narrow).values == {"root.f.wh": [2**53 + 1], "root.f.t": [1.5]}
    with pytest.raises(DataFileError, match=r"DOUBLE series root\.f\.wh"):
        load(f"{narrow}{T2},wh,1.5\n")


def test_import_rejects_rounding_into_existing_float_series(tmp_path: Path) -> None:
    (tmp_path / "f.csv").write_text(table("n", ODD, "2"))
    plans = [plan_file(source, Options()) for source in expand_sources([str(tmp_path / "f.csv")], None)]
    with pytest.raises(DataFileError, match=r"in a new series .* --type n=FLOAT to round it"):
        check_rounding(plans, lambda _: {"n": ("n", ClientType.FLOAT)})


def test_long_decimal_device_ids_stay_different(load: Load) -> None:
    ids = "1.00000000000000000001", "1.00000000000000000002"
    loaded = load(json_lines("id", f'{ids[0]},"t":1', f'{ids[1]},"t":2'), device_columns=("id",))
    assert sorted(loaded.values.values()) == [[1], [2]]


@pytest.mark.parametrize("suffix", ["k", "M"])
def test_a_magnitude_suffix_is_not_dropped_as_a_unit(load: Load, suffix: str) -> None:
    cells = ["900", f"1.2{suffix}", f"3{suffix}"]
    content = f"{table('n', *cells[:2])}2024-03-14T10:02:00Z;{cells[2]}\n"
    assert load(content).values == {"root.f.n": cells}
