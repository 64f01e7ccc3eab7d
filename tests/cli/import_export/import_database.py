"""Imports files into a database of a real node, and reads them back."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from iotdb_cluster.cli.client.connection import ServerConnection
from iotdb_cluster.cli.import_export.import_command import import_command


def fetch(connection: ServerConnection, query: str) -> list[tuple[Any, ...]]:
    return [
        tuple(cell.decode() if isinstance(cell, bytes) else cell for cell in row)
        for page in connection.execute(query).pages()
        for row in zip(*(column.cells.tolist() for column in page.columns), strict=True)
    ]


@dataclass
class ImportDatabase:
    """A database name that is unique to one test, with connections for the tree and table models."""

    name: str
    tree: ServerConnection
    tables: ServerConnection

    def run(self, *options: object, code: int = 0) -> Result:
        arguments = ["-p", str(self.tree.port), "--retry-seconds", "20", *map(str, options)]
        result = CliRunner().invoke(import_command, arguments, catch_exceptions=False)
        assert result.exit_code == code, result.output
        return result

    def load(self, *arguments: object, code: int = 0) -> str:
        return self.run("--database", self.name, *arguments, code=code).output

    def load_table(self, *arguments: object, code: int = 0) -> str:
        return self.load("--table", "m", *arguments, code=code)

    def create(self, definition: str) -> None:
        self.tables.execute(f"CREATE DATABASE {self.name}")
        self.tables.execute(f"CREATE TABLE {self.name}.m {definition}")

    def select(self, columns: str, table: str = "m") -> list[tuple[Any, ...]]:
        return fetch(self.tables, f"SELECT {columns} FROM {self.name}.{table} ORDER BY {columns}")

    def types(self) -> dict[str, str]:
        return {name: kind for name, kind, _ in fetch(self.tables, f"DESC {self.name}.m") if name != "time"}

    def exists(self) -> bool:
        names = [row[0] for model in (self.tree, self.tables) for row in fetch(model, "SHOW DATABASES")]
        return self.name in names or f"root.{self.name}" in names


def write_lines(name: str, *lines: str) -> str:
    Path(name).write_text("".join(f"{line}\n" for line in lines))
    return name
