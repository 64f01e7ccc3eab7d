"""Checks the example in CONTRIBUTING.md, which adds an import format as a module in `files/formats`."""

import re
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pyarrow as pa
import pytest

from iotdb_cluster.cli.import_export.files import formats
from iotdb_cluster.cli.import_export.files.formats.registry import all_formats
from iotdb_cluster.cli.import_export.files.inputs import expand_sources
from tests.cli.import_export.offline_import import ImportedData

GUIDE = Path(__file__).parents[3] / "CONTRIBUTING.md"


@pytest.fixture
def arrow_format(tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    section = GUIDE.read_text().partition("## Add an import format")[2]
    directory = tmp_path_factory.mktemp("formats")
    (directory / "arrow_example.py").write_text(re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0])
    monkeypatch.setattr(formats, "__path__", [*formats.__path__, str(directory)])
    all_formats.cache_clear()
    yield
    all_formats.cache_clear()
    sys.modules.pop(f"{formats.__name__}.arrow_example", None)


@pytest.mark.usefixtures("arrow_format")
def test_the_example_format_is_discovered_and_imports_a_file(load: Callable[..., ImportedData], tmp_path: Path) -> None:
    rows = pa.table(
        {"time": pa.array([1_700_000_000_000, 1_700_000_001_000], pa.timestamp("ms", "UTC")), "t": [1.5, 2]}
    )
    path = tmp_path / "boiler.arrow"
    with pa.ipc.new_file(path, rows.schema) as writer:
        writer.write(rows)
    loaded = load(path)
    assert loaded.points == {"root.boiler.t": {1_700_000_000_000: 1.5, 1_700_000_001_000: 2.0}}
    assert [source.path.name for source in expand_sources([str(tmp_path)])] == ["boiler.arrow"]
