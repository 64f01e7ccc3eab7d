"""Finds the classes of statements and requests, so that tests can check their lists for completeness."""

from collections.abc import Iterator

from iotdb_cluster.tables.parsing import parser


def leaf_classes(base: type) -> Iterator[type]:
    """Yield the product's loaded subclasses of a class that have none of their own."""
    for subclass in base.__subclasses__():
        if subclass.__module__.startswith("iotdb_cluster."):
            yield from list(leaf_classes(subclass)) or [subclass]


def table_statement_kinds() -> set[type]:
    """Return the class of each table statement. The parser's module has loaded them all."""
    return set(leaf_classes(parser.TableStatement))
