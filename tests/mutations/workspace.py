"""Provides a copy of the working tree in which every test can run, including those that need the git history."""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.mutants.trees import ROOT, copy_working_tree


@contextmanager
def temporary_tree() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="mutations-") as directory:
        tree = Path(directory) / "tree"
        tree.parent.chmod(0o755)  # some tests start a server as another user
        subprocess.run(["git", "clone", "--quiet", "--shared", "--no-checkout", ROOT, tree], check=True)
        copy_working_tree(tree)
        subprocess.run(["git", "add", "--all"], cwd=tree, check=True)
        yield tree
