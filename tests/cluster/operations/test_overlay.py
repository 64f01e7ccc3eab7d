"""The overlay file system through which backups are opened, compared with a real directory."""

from __future__ import annotations

import random
import shutil
from pathlib import Path

import pytest

from iotdb_cluster.cluster.operations.overlay import OverlayFileSystem
from iotdb_cluster.runtime.world import FileSystem, RealFileSystem

NAMES = ("a", "b", "c.new", "d")


def change(files: FileSystem, root: str, rng: random.Random) -> object:
    """Perform one random file operation and return its result."""
    path, other = (f"{root}/{rng.choice(NAMES)}" for _ in range(2))
    what = rng.randrange(7)
    offset, data = rng.randrange(12), rng.randbytes(rng.randrange(9))
    try:
        if what == 0:
            files.remove(path) if files.exists(path) else None
        elif what == 1 and path != other:
            files.rename(path, other)
        elif what == 2:
            return sorted(files.list(root))
        elif what == 3:
            return files.exists(path)
        else:
            file = files.open(path, create=what == 4)
            if what == 4:
                file.write(offset, data)
                file.sync()
            elif what == 5:
                file.truncate(offset)
            result = (file.size(), file.read(offset // 2, 7))
            file.close()
            return result
    except FileNotFoundError:
        return "not there"
    return None


@pytest.mark.parametrize("seed", range(100))
def test_overlay_behaves_like_a_real_directory_without_modifying_its_base(seed: int, tmp_path: Path) -> None:
    below, twin = tmp_path / "below", tmp_path / "twin"
    below.mkdir()
    for name in NAMES[: seed % 5]:
        (below / name).write_bytes(random.Random(name).randbytes(10))
    shutil.copytree(below, twin)
    before = {path.name: path.read_bytes() for path in below.iterdir()}
    real, overlay = RealFileSystem(), OverlayFileSystem(RealFileSystem())
    for step in range(60):
        expected = change(real, str(twin), random.Random(f"{seed} {step}"))
        assert change(overlay, str(below), random.Random(f"{seed} {step}")) == expected
    assert {path.name: path.read_bytes() for path in below.iterdir()} == before
