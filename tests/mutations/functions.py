"""Divides source files into functions and blocks, by which mutations are matched with the tests that reach them."""

import ast
import hashlib
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

DIGEST_CHARS = 12
FunctionNode = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True)
class Function:
    """A top-level function or a method, including the functions nested in it."""

    file: str
    name: str  # with its class
    digest: str  # ignores positions, comments and formatting
    node: FunctionNode

    @property
    def key(self) -> str:
        return f"{self.file}:{self.name}"

    @property
    def is_cached(self) -> bool:
        """Whether a test can use a result that was computed during an earlier test."""
        names = {ast.unparse(decorator).partition("(")[0] for decorator in self.node.decorator_list}
        return bool(names & {"cache", "cached", "lru_cache"})


def digest_of(*parts: object) -> str:
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:DIGEST_CHARS]


def source_files(tree: Path, scope: Sequence[str]) -> list[str]:
    """Return the modules that the scope names, or that are in its directories."""
    paths = {path for name in scope for path in (tree / name, *(tree / name).rglob("*.py")) if path.is_file()}
    return sorted(str(path.relative_to(tree)) for path in paths)


def functions_of(file: str, module: ast.Module) -> Iterator[Function]:
    definitions = Counter[str]()  # setters and overloads repeat a name

    def visit(parent: ast.AST, prefix: str) -> Iterator[Function]:
        for node in ast.iter_child_nodes(parent):
            if isinstance(node, FunctionNode):
                name = prefix + node.name
                yield Function(file, name + "'" * definitions[name], digest_of(ast.dump(node)), node)
                definitions[name] += 1
            elif isinstance(node, ast.stmt):
                yield from visit(node, f"{prefix}{node.name}." if isinstance(node, ast.ClassDef) else prefix)

    return visit(module, "")


def bodies_of(statement: ast.stmt) -> list[list[ast.stmt]]:
    """Return the lists of statements that are directly inside a statement."""
    clauses = [*getattr(statement, "handlers", ()), *getattr(statement, "cases", ())]
    bodies = [getattr(statement, field, []) for field in ("body", "orelse", "finalbody")]
    return [body for body in bodies if body] + [clause.body for clause in clauses]


def blocks_of(parent: ast.stmt) -> Iterator[tuple[list[ast.stmt], list[ast.stmt]]]:
    """Yield each run of statements that no branch interrupts, with the body that holds it. Docstrings are left out."""
    has_docstring = isinstance(parent, FunctionNode | ast.ClassDef) and ast.get_docstring(parent) is not None
    for body in bodies_of(parent):
        block = []
        for statement in body[1:] if has_docstring else body:
            block.append(statement)
            if bodies_of(statement) or statement is body[-1]:
                yield block, body
                yield from blocks_of(statement)
                block = []
