"""The files that PostgreSQL writes. `ROWS` is what release 15 writes for the values in `EXPECTED`."""

from collections.abc import Callable

import pytest

from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.options import DataFileError
from tests.cli.import_export.offline_import import ImportedData

Load = Callable[..., ImportedData]
HEADER = "time\ttemp\tok\tnote\n"
ROWS = (
    "2025-10-25 00:00:00+00\t21.5\tt\t\\N\n"
    "2025-10-25 00:10:00+00\t\\N\tf\tC:\\\\new\\nsecond\\tline\n"
    '2025-10-25 00:20:00+00\tInfinity\t\\N\t"open\n'
    "2025-10-25 00:30:00+00\t1\tt\t\n"
    "2025-10-25 00:40:00+00\t\\N\t\\N\tNULL\n"
    "2025-10-25 00:50:00+00\t\\N\t\\N\t\\\\N\n"
    '2025-10-25 01:00:00+00\t\\N\t\\N\t "a" \n'
)
EXPECTED = {
    "root.f.temp": [21.5, float("inf"), 1],
    "root.f.ok": [True, False, True],
    "root.f.note": ["C:\\new\nsecond\tline", '"open', "", "NULL", "\\N", ' "a" '],
}
DUMP = (
    "--\n-- PostgreSQL database dump\n--\n\nCREATE TABLE public.empty (a integer);\n\n"
    "COPY public.empty (a) FROM stdin;\n\\.\n\n"
    f'COPY public."Pump 1" ("time", temp, ok, note) FROM stdin;\n{ROWS}\\.\n\n'
)


@pytest.mark.parametrize("block_bytes", [60, 4_000])
def test_copy_text_and_dumps_give_the_stored_values(
    load: Load, monkeypatch: pytest.MonkeyPatch, block_bytes: int
) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", block_bytes)
    for loaded in (
        load(HEADER + ROWS),
        load(ROWS, names=tuple(HEADER.split())),
        load(DUMP),
        load("Pump 1\n" + HEADER + ROWS),
    ):
        assert loaded.values == EXPECTED
        assert list(loaded.types.values()) == ["DOUBLE", "BOOLEAN", "TEXT"]


def test_a_dump_of_several_tables_needs_a_choice(load: Load) -> None:
    dump = DUMP + "COPY public.other (ts, v) FROM stdin;\n2025-01-01 10:00:00\t1\nnever\t2\n\\.\n"
    with pytest.raises(DataFileError, match=r"2 tables \(public.Pump 1, public.other\): select one with --sheet"):
        load(dump)
    assert load(dump, sheet="Pump 1").values == EXPECTED
    other = load(dump, sheet="public.other")
    assert other.values == {"root.f.v": [1]}
    assert other.reasons[0].startswith(f"Line '{dump.count(chr(10)) - 1}'")
    with pytest.raises(DataFileError, match=r"no COPY block with rows of empty: use psql's \\copy"):
        load(dump, sheet="empty")
    with pytest.raises(DataFileError, match="it is incomplete"):
        load(DUMP.removesuffix("\\.\n\n"))


def test_other_backslashes_are_kept_or_asked_about(load: Load) -> None:
    assert load("time\tpath\n2025-01-01 10:00\tC:\\new\\data\n").values == {"root.f.path": ["C:\\new\\data"]}
    text = "time\tpath\n2025-01-01 10:00\tC:\\new\n"
    with pytest.raises(DataFileError, match="use --quoting postgres or --quoting standard"):
        load(text)
    assert load(text, quoting="standard").values == {"root.f.path": ["C:\\new"]}
    assert load(text, quoting="postgres").values == {"root.f.path": ["C:\new"]}


def test_a_windows_network_path_is_not_taken_for_escapes(load: Load) -> None:
    path, start = r"\\nas\reports", "time\tpath\n2025-01-01 10:00\t"
    for cell in (path, f"saved to {path}"):
        with pytest.raises(DataFileError, match="use --quoting postgres or --quoting standard"):
            load(f"{start}{cell}\n")
        assert load(f"{start}{cell}\n", quoting="standard").values == {"root.f.path": [cell]}
    assert load(start + path.replace("\\", "\\\\") + "\n").values == {"root.f.path": [path]}
    assert load(start + "\\\\x00ff\n").values == {"root.f.path": ["\\x00ff"]}


def test_only_columns_of_t_and_f_are_boolean(load: Load) -> None:
    loaded = load("time,ok,alarm,unit,grade\n2025-01-01 10:00,t,f,t,f\n2025-01-01 11:00,f,,t,a\n")
    assert list(loaded.types.values()) == ["BOOLEAN", "BOOLEAN", "TEXT", "TEXT"]
    narrow = load("time,tag,value\n2025-01-01 10:00,door,t\n2025-01-01 10:00,kw,1.5\n")
    assert narrow.values == {"root.f.door": [True], "root.f.kw": [1.5]}
