"""Puts marks and mutations into the cached bytecode of a tree.

Every process that imports a module runs that bytecode, while tests that read the source see no change.
"""

import ast
import marshal
import struct
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib.util import MAGIC_NUMBER, cache_from_source
from pathlib import Path

from tests.mutations.functions import blocks_of, functions_of
from tests.mutations.reach import Layout, MarkRange
from tests.mutations.sample import Mutation

MARKS_VARIABLE = "IOTDB_MUTATIONS_MARKS"  # names a file with one byte per block, which outlives a killed node
BLOCKS_MAX = 1_000_000
MAP_MARKS = f"""
import builtins, mmap, os
if not hasattr(builtins, "__reached__"):
    if "{MARKS_VARIABLE}" in os.environ:
        with open(os.environ["{MARKS_VARIABLE}"], "r+b") as file:
            builtins.__reached__ = mmap.mmap(file.fileno(), 0)
    else:
        builtins.__reached__ = bytearray({BLOCKS_MAX})
"""


def write_bytecode(path: Path, program: str | ast.Module) -> Path:
    """Store a program as the bytecode of a source file (PEP 552), and return where."""
    status = path.stat()
    header = MAGIC_NUMBER + struct.pack("<III", 0, int(status.st_mtime), status.st_size)
    cached = Path(cache_from_source(path))
    cached.parent.mkdir(exist_ok=True)
    cached.write_bytes(header + marshal.dumps(compile(program, path, "exec", dont_inherit=True)))
    return cached


@contextmanager
def planted(tree: Path, mutation: Mutation) -> Iterator[None]:
    cached = write_bytecode(tree / mutation.function.file, mutation.mutated_source())
    try:
        yield
    finally:
        cached.unlink()


def instrument(tree: Path, files: Sequence[str]) -> Layout:
    """Make each block of the files set its mark, and return the positions of the marks."""
    layout: Layout = {}
    marks = 0
    for file in files:
        module = ast.parse((tree / file).read_text())
        if not (functions := list(functions_of(file, module))):
            continue
        for function in functions:
            blocks = list(blocks_of(function.node))
            layout[function.key] = MarkRange(function.digest, marks, len(blocks))
            for block, body in blocks:
                _insert_before(body, block[0], f"__reached__[{marks}] = 1")
                marks += 1

        # The docstring and imports from __future__ must stay first.
        first = next(node for node in module.body if not isinstance(node, ast.Expr | ast.ImportFrom))
        _insert_before(module.body, first, f"exec({MAP_MARKS!r}, {{}})")
        write_bytecode(tree / file, module)
    return layout


def _insert_before(body: list[ast.stmt], successor: ast.stmt, code: str) -> None:
    statement = ast.parse(code).body[0]
    for node in ast.walk(statement):
        ast.copy_location(node, successor)
    body.insert(body.index(successor), statement)
