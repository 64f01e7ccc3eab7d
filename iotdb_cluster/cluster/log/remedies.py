"""The advice in the error messages of a node that has lost stored state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from iotdb_cluster.common.errors import CorruptData, SystemFault

_PAGE: Final = "docs/recovery.md"


class MissingDisk(SystemFault):
    """One of a node's directories is empty or belongs to another node, as when a disk is not mounted."""


def replacement_advice(node: int) -> str:
    """Return the advice to replace a node. `node` is 0 if its identifier is unknown."""
    return f"empty this node's directories and replace it: iotdb add --replace {node or 'NODE'}"


def lost_files_advice(node: int) -> str:
    """Return the advice for a node that lacks files, whether or not it has peers."""
    return (
        f"Put back the current files if you have them. Otherwise, if other nodes have the data, "
        f"{replacement_advice(node)}. Without other nodes, restore a backup into a new cluster ({_PAGE})"
    )


def outdated_advice(node: int) -> str:
    """Return the advice for a node whose directories are older than its peers know them to be."""
    return (
        f"It must not start from an older copy or a VM snapshot. Put back its current directories, or "
        f"{replacement_advice(node)}. If no other node has its data, see {_PAGE}"
    )


@contextmanager
def advising_on_lost_files(node: int) -> Iterator[None]:
    """Add the advice for lost files to the message of any CorruptData or MissingDisk that the block raises."""
    try:
        yield
    except MissingDisk as error:
        raise MissingDisk(f"{error}. {lost_files_advice(node)}") from error
    except CorruptData as error:
        raise CorruptData(f"{error}. {lost_files_advice(node)}") from error
