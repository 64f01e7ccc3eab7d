"""Typed access to the fields of a command."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar

import msgspec

from iotdb_cluster.auth import GroupedPrivilege, Privilege
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.meta.records import NodeAddress
from iotdb_cluster.partition.domains import Domain

T = TypeVar("T")


class CommandFields:
    """The fields of a meta command. The accessors raise CallerError if a field is missing or has the wrong type."""

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values

    def _typed(self, name: str, kind: type | tuple[type, ...]) -> Any:
        value = self._values.get(name)
        if not isinstance(value, kind) or (isinstance(value, bool) and kind is int):
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"a meta command's field {name} is {value!r}")
        return value

    def text(self, name: str) -> str:
        return str(self._typed(name, str))

    def number(self, name: str) -> int:
        return int(self._typed(name, int))

    def items(self, name: str) -> list[Any]:
        return list(self._typed(name, list))

    def strings(self, name: str) -> list[str]:
        return [str(item) for item in self.items(name)]

    def numbers(self, name: str) -> list[int]:
        value = self.items(name)
        if not all(type(item) is int for item in value):
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"a meta command's field {name} is {value!r}")
        return value

    def mapping(self, name: str) -> dict[str, Any]:
        return dict(self._typed(name, dict))

    def struct(self, name: str, kind: type[T]) -> T:
        try:
            return msgspec.convert(self._values.get(name), kind)
        except msgspec.ValidationError as error:
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"a meta command's field {name}: {error}") from None

    def optional_number(self, name: str) -> int | None:
        return None if self._values.get(name) is None else self.number(name)

    def optional_text(self, name: str, default: str) -> str:
        return default if self._values.get(name) is None else self.text(name)

    def has(self, name: str) -> bool:
        return name in self._values

    def labels(self, default: Domain) -> Domain:
        """Return the node's host and zone from the command, or `default` if it has none."""
        return Domain(self.text("host"), self.text("zone")) if self.has("host") else default

    def address(self) -> NodeAddress:
        return address_of(self.items("address"))

    def privileges(self) -> list[Privilege]:
        try:
            return [Privilege(number) for number in self.items("privileges")]
        except ValueError as error:
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"No such privilege {error}") from None

    def grouped_privileges(self) -> list[GroupedPrivilege]:
        try:
            return [GroupedPrivilege(name) for name in self.strings("privileges")]
        except ValueError as error:
            raise CallerError(Status.QUERY_PROCESS_ERROR, f"No such privilege {error}") from None


def address_of(items: list[Any]) -> NodeAddress:
    """Parse a node address from a command. Raises CallerError if it is malformed."""
    if len(items) != 4 or not isinstance(items[0], str) or not all(type(port) is int for port in items[1:]):
        raise CallerError(Status.INTERNAL_SERVER_ERROR, f"{items!r} is not a node address")
    return NodeAddress(*items)


def move_of(item: Any) -> tuple[int, int, list[int]]:
    """Parse a (source, target, slots) move from a command. Raises CallerError if it is malformed."""
    if isinstance(item, list) and len(item) == 3 and isinstance(item[2], list):
        source, target, slots = item
        if all(type(number) is int for number in (source, target, *slots)):
            return source, target, slots
    raise CallerError(Status.INTERNAL_SERVER_ERROR, f"{item!r} is not a move of slots")
