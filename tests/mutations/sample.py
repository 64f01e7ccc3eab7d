"""Enumerates the mutations of source files, and draws a sample."""

import ast
import difflib
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

from tests.mutations.functions import Function, blocks_of, digest_of, functions_of
from tests.mutations.operators import Change, changes_of

OPERATIONS = ast.BoolOp | ast.BinOp | ast.UnaryOp | ast.Compare | ast.IfExp | ast.Lambda | ast.Await
EXCERPT_CHARS_MAX = 100


@dataclass(frozen=True)
class Mutation:
    """One change of a function. Its id depends only on the function's name and the text that changes."""

    id: str
    function: Function
    block: int  # an index into `blocks_of(function.node)`
    change: Change
    source: str  # of the whole file

    def __str__(self) -> str:
        kind, _, old, new = self.change
        before, after = (ast.unparse(node)[:EXCERPT_CHARS_MAX] for node in (old, new))
        return f"{self.id} {self.function.file}:{old.lineno} {self.function.name}, {kind}: {before} -> {after}"

    def mutated_source(self) -> str:
        _, parent, old, new = self.change
        text = ast.unparse(new)
        if isinstance(new, OPERATIONS) and not isinstance(parent, ast.stmt):
            text = f"({text})"
        lines = self.source.encode().splitlines(keepends=True)  # columns count bytes
        before = [*lines[: old.lineno - 1], lines[old.lineno - 1][: old.col_offset]]
        after = [lines[old.end_lineno - 1][old.end_col_offset :], *lines[old.end_lineno :]]
        return b"".join([*before, text.encode(), *after]).decode()

    def diff(self) -> str:
        """Return a patch for `git apply`."""
        old, new = (text.splitlines(keepends=True) for text in (self.source, self.mutated_source()))
        return "".join(difflib.unified_diff(old, new, f"a/{self.function.file}", f"b/{self.function.file}"))


def mutations_of(file: str, source: str) -> Iterator[Mutation]:
    lines = source.split("\n")
    for function in functions_of(file, ast.parse(source)):
        occurrences = Counter[tuple[str, ...]]()
        for index, (block, _) in enumerate(blocks_of(function.node)):
            for change in (change for statement in block for change in changes_of(statement)):
                identity = (function.key, lines[change.old.lineno - 1].strip(), ast.unparse(change.new))
                occurrences[identity] += 1
                yield Mutation(digest_of(identity, occurrences[identity]), function, index, change, source)


def draw(mutations: Iterable[Mutation], seed: int, count: int) -> list[Mutation]:
    """Return a uniform sample. A larger count extends it, and an edit of the source keeps most of it."""
    return sorted(mutations, key=lambda mutation: digest_of(seed, mutation.id))[:count]
