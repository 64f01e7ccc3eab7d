"""Fixtures that import files, with and without a server."""

from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from iotdb_cluster.cli.client.connection import LoginOptions, ServerConnection
from iotdb_cluster.cli.import_export.files.options import Options
from iotdb_cluster.dialects import V1_0
from tests.cli.import_export.import_database import ImportDatabase
from tests.cli.import_export.offline_import import ImportedData, load_files
from tests.support.processes import Processes

DATABASES = count()


@pytest.fixture
def load(tmp_path: Path) -> Callable[..., ImportedData]:
    """Return a function that imports files without a server. Each argument is a path, or the content of `f.csv`."""

    def load_contents(*contents: str | bytes | Path, **options: Any) -> ImportedData:
        paths = []
        for number, content in enumerate(contents):
            path = content if isinstance(content, Path) else tmp_path / str(number) / "f.csv"
            if not isinstance(content, Path):
                path.parent.mkdir(exist_ok=True)
                path.write_bytes(content.encode() if isinstance(content, str) else content)
            paths.append(path)
        return load_files(paths, Options(**options))

    return load_contents


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Processes(tmp_path_factory.mktemp("files"), nodes=1) as cluster:
        yield str(cluster.ports[0])
    assert cluster.complaints() == []


@pytest.fixture(scope="module")
def connections(port: str) -> Iterator[tuple[ServerConnection, ServerConnection]]:
    login = LoginOptions("127.0.0.1", int(port), "root", "root", "+00:00")
    with closing(login.connect(V1_0)) as tree, closing(login.connect(V1_0, True)) as tables:
        yield tree, tables


@pytest.fixture
def db(
    connections: tuple[ServerConnection, ServerConnection], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> ImportDatabase:
    monkeypatch.chdir(tmp_path)
    return ImportDatabase(f"db{next(DATABASES)}", *connections)
