"""`iotdb import` of TsFiles into a real node."""

from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from iotdb_cluster.cli.client.connection import LoginOptions, RequestRefused, ServerConnection
from iotdb_cluster.cli.import_export import tsfile_input
from iotdb_cluster.cli.import_export.import_command import import_command
from iotdb_cluster.dialects import V1_0
from tests.support.processes import Processes
from tests.support.tsfile_writer import write_tsfile

HERE = Path(__file__).parent


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ServerConnection]:
    with (
        Processes(tmp_path_factory.mktemp("tsfiles"), nodes=1) as cluster,
        closing(LoginOptions("127.0.0.1", cluster.ports[0], "root", "root", "+00:00").connect(V1_0)) as connection,
    ):
        yield connection
    assert cluster.complaints() == []


def run(node: ServerConnection, *arguments: object) -> Result:
    return CliRunner().invoke(
        import_command, ["-p", str(node.port), "--retry-seconds", "5", *map(str, arguments)], catch_exceptions=False
    )


def rows(node: ServerConnection, query: str) -> list[tuple[Any, ...]]:
    pages = node.execute(query).pages()
    return [row for page in pages for row in zip(*(column.cells.tolist() for column in page.columns), strict=True)]


def test_tsfile_import_stores_all_points_of_samples(
    node: ServerConnection, expected: Callable[[Path], Any], tmp_path: Path
) -> None:
    samples = sorted((HERE / "samples").glob("v*.tsfile"))
    expected_points = {key: value for sample in samples for key, value in expected(sample).items()}
    dry = run(node, "--dry-run", *samples)
    assert (dry.exit_code, rows(node, "SHOW DATABASES root.plain")) == (0, [])
    assert f"{len(expected_points):,} points read" in dry.output
    result = run(node, "--state", tmp_path, *samples)
    assert (result.exit_code, list(tmp_path.iterdir())) == (0, []), result.output
    stored = {}
    for database in {path.split(".")[1] for path, _, _ in expected_points}:
        for page in node.execute(f"SELECT ** FROM root.{database}").pages():
            for column in page.columns[1:]:
                cells = zip(page.columns[0].cells.tolist(), column.cells.tolist(), strict=True)
                stored |= {
                    (column.name, column.client_type.name, time): cell for time, cell in cells if cell is not None
                }
    assert stored == expected_points
    assert [row[1] for row in rows(node, "SHOW DEVICES root.deleted.**")] == [b"false", b"true"]


def test_newer_tsfiles_take_precedence_in_resumed_import(
    node: ServerConnection, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def write(space: str, name: str, *chunks: dict[int, float]) -> Path:
        path = tmp_path / "data" / space / "root.site.a" / "1" / "0" / f"{name}.tsfile"
        write_tsfile(path, [(f"root.site.a.d{device}", "s", chunk) for chunk in chunks for device in range(3)])
        return path

    write("sequence", "1-20-0-0", dict.fromkeys(range(1, 9), 1.0))
    write("unsequence", "1-9-0-0", {2: 2.0, 3: 2.0, 4: 2.0}, {4: 2.5})
    Path(f"{write('unsequence', '1-10-0-0', {3: 3.0, 5: 3.0})}.mods").write_text("DELETION,root.site.a.*.s,9999,5,5\n")
    tablets, calls = tsfile_input.block_tablets, iter(range(1_000))

    def interrupt(*arguments: Any) -> Any:
        if next(calls) == 14:
            raise KeyboardInterrupt
        return tablets(*arguments)

    monkeypatch.setattr(tsfile_input, "block_tablets", interrupt)
    assert run(node, tmp_path / "data").exit_code == 130
    result = run(node, tmp_path / "data")
    assert (result.exit_code, "Resuming after 1 of 3 files" in result.output) == (0, True), result.output
    values = [1.0, 2.0, 3.0, 2.5, 1.0, 1.0, 1.0, 1.0]
    assert rows(node, "SELECT s FROM root.site.a.*") == [(time, *[value] * 3) for time, value in enumerate(values, 1)]
    assert [row[0] for row in rows(node, "SHOW DATABASES root.site.**")] == [b"root.site.a"]


def test_tsfile_import_reports_truncation_type_mismatch_and_invalid_path(
    node: ServerConnection, tmp_path: Path
) -> None:
    good, bad = tmp_path / "good.tsfile", tmp_path / "bad.tsfile"
    write_tsfile(good, [("root.e.d", "s", {1: 1.5}), ("root.e.d", "flag", {1: 1.5}), ("pump", "s", {1: 1.5})])
    bad.write_bytes(good.read_bytes()[:-1])
    result = run(node, good, bad)
    assert (result.exit_code, rows(node, "SHOW DATABASES root.e")) == (1, [])
    assert "bad.tsfile: truncated" in result.output
    assert "--device does not apply" in run(node, good, "--device", "root.x").output
    node.execute("CREATE TIMESERIES root.e.d.flag BOOLEAN")
    result = run(node, good)
    assert (result.exit_code, rows(node, "SELECT s FROM root.e.d")) == (1, [(1, 1.5)])
    assert "1 point of root.e.d.flag: 507" in result.output
    assert "'pump': its name is not a path below root" in result.output
    assert "1 point stored" in result.output


def test_tsfile_import_refuses_times_in_another_unit(node: ServerConnection, tmp_path: Path) -> None:
    time_us = 1_700_000_000_123_456
    write_tsfile(tmp_path / "fine.tsfile", [("root.fine.d", "s", {time_us: 1.5})])
    result = run(node, tmp_path / "fine.tsfile")
    assert (result.exit_code, rows(node, "SHOW DATABASES root.fine")) == (1, [])
    assert "timestamp_precision=us" in result.output
    assert run(node, tmp_path / "fine.tsfile", "--time-format", "us").exit_code == 1
    result = run(node, tmp_path / "fine.tsfile", "--time-format", "ms")
    assert f"check whether the timestamp {time_us} is correct" in result.output  # the server has received it


def test_tsfile_import_stores_table_rows(node: ServerConnection, tmp_path: Path) -> None:
    samples = sorted((HERE / "samples").glob("table_*.tsfile"))
    assert "use --database" in run(node, "--state", tmp_path, *samples).output
    result = run(node, "--state", tmp_path, "--database", "works", *samples)
    assert result.exit_code == 0, result.output
    with closing(node.open_another(V1_0, tables=True)) as tables:
        assert rows(tables, "SELECT site, unit, time, flow, note FROM works.pumps ORDER BY site, unit, time") == [
            (b"a", b"1", 1, 1.5, b"x"),
            (b"a", b"1", 2, 2.5, None),
            (b"a", b"1", 3, None, None),
            (b"a", b"1", 4, 4.5, b"y"),
            (b"a", b"1", 7, None, None),
            (b"a", b"2", 2, 20.5, None),
            (b"b", None, 1, 100.5, None),
            (None, b"3", 2, None, b"w"),
        ]


def test_load_statement_error_suggests_import_command(node: ServerConnection) -> None:
    with pytest.raises(RequestRefused, match="iotdb import"):
        node.execute("LOAD '/data/1-1-0-0.tsfile'")
