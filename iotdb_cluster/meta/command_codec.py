"""Encodes and decodes meta commands: packed JSON objects with `v` (1), `kind`, `request` and the command's fields.

All releases must derive the same state from a log, and that state includes error messages. So these rules are fixed:

* A flag is stored as 0 or 1, and a `Domain` or `ObjectName` as two separate fields. Unknown fields are ignored.
* A field with a default may be absent. It may also be null, unless its default is None.
* A missing or ill-typed field fails the command only when the handler reads it. The order of a handler's reads and
  checks therefore decides which error is recorded.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, NoReturn, get_args, get_origin

import msgspec
from msgspec.structs import FieldInfo

from iotdb_cluster.auth import GroupedPrivilege, Privilege
from iotdb_cluster.auth.table_privileges import ObjectName, TablePrivilege
from iotdb_cluster.common import packing
from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.request_ids import NO_REQUEST, RequestId
from iotdb_cluster.meta.backups import CompletedBackup
from iotdb_cluster.meta.commands import Bootstrap, BootstrapPlaced, Command, LeaveNode, LeaveNodes, StageTable
from iotdb_cluster.meta.records import NodeAddress
from iotdb_cluster.meta.table_encoding import without_unset_fields
from iotdb_cluster.partition.domains import Domain

COMMAND_VERSION = 1
_CLASSES: dict[str, type[Command]] = {kind.__struct_config__.tag: kind for kind in get_args(Command)}


def encode(command: Command, request: RequestId) -> bytes:
    """Return the payload of a command's log entry. A bootstrap has no request id, since repeating it is harmless."""
    head = {"v": COMMAND_VERSION, "request": NO_REQUEST if isinstance(command, Bootstrap) else request}
    head |= msgspec.to_builtins(command)
    for field in _fields(type(command)):
        if field.type is bool and field.encode_name in head:
            head[field.encode_name] = int(getattr(command, field.name))
        elif field.type in (Domain | None, ObjectName) and head.pop(field.encode_name, None):
            head |= getattr(command, field.name)._asdict()
    if isinstance(command, StageTable):
        head["table"] = without_unset_fields(msgspec.to_builtins(command.table))
    return packing.pack(head)


def decode(index: int, payload: bytes | memoryview) -> tuple[RequestId, Command]:
    """Return the request id and the command of an entry. Raises CorruptData for an unsupported version or kind."""
    head, _ = packing.unpack(payload)
    version, tag = (head.get("v"), head.get("kind")) if isinstance(head, dict) else (None, None)
    if version != COMMAND_VERSION or tag not in _CLASSES:
        raise CorruptData(f"meta entry {index} has kind {tag!r}, version {version!r}: not supported by this release")
    request = RequestId(*head["request"])
    kind = _CLASSES[tag]
    # Within these two pairs of kinds, the fields decide.
    if kind in (Bootstrap, BootstrapPlaced):
        kind = BootstrapPlaced if "groups" in head else Bootstrap
    elif kind in (LeaveNode, LeaveNodes):
        kind = LeaveNodes if "nodes" in head else LeaveNode
    values: dict[str, Any] = {}
    failures: dict[str, property] = {}
    for field in _fields(kind):
        try:
            values[field.name] = _field_value(head, field)
        except (CallerError, TypeError) as error:
            values[field.name] = None
            failures[field.name] = _failing_property(error)
    if failures:
        kind = type(kind.__name__, (kind,), failures)
    return request, kind(**values)


@cache
def _fields(kind: type[Command]) -> tuple[FieldInfo, ...]:
    return msgspec.structs.fields(kind)


def _failing_property(error: Exception) -> property:
    def fail(_: Command) -> NoReturn:
        raise error

    return property(fail)


def _field_value(head: Mapping[str, Any], field: FieldInfo) -> object:
    if field.type == Domain | None:
        return Domain(checked(head, "host", str), checked(head, "zone", str)) if "host" in head else None
    if field.type is ObjectName:
        return ObjectName(checked(head, "database", str), checked(head, "table", str))
    name, kind = field.encode_name, field.type
    if field.default is None:
        return _typed_value(head, name, get_args(kind)[0]) if name in head else None
    if not field.required and head.get(name) is None:
        return field.default
    return _typed_value(head, name, kind)


def _typed_value(head: Mapping[str, Any], name: str, kind: Any) -> object:
    if kind == int | None:
        return None if head.get(name) is None else checked(head, name, int)
    if kind is bool:
        return bool(checked(head, name, int))
    if kind in (int, str):
        return checked(head, name, kind)
    if get_origin(kind) is Mapping:
        return checked(head, name, dict)
    if kind in _LIST_DECODERS:
        return _LIST_DECODERS[kind](checked(head, name, list))
    if get_origin(kind) is Sequence:  # the handler checks items other than integers
        items = checked(head, name, list)
        if kind == Sequence[int] and not all(type(item) is int for item in items):
            raise CallerError(Status.INTERNAL_SERVER_ERROR, f"a meta command's field {name} is {items!r}")
        return items
    try:
        return msgspec.convert(head.get(name), kind)
    except msgspec.ValidationError as error:
        raise CallerError(Status.INTERNAL_SERVER_ERROR, f"a meta command's field {name}: {error}") from None


def checked[T](values: Mapping[str, Any], name: str, kind: type[T]) -> T:
    """Return a member of a command's JSON object. Raises CallerError if it is missing or has another type."""
    value = values.get(name)
    if type(value) is not kind:
        raise CallerError(Status.INTERNAL_SERVER_ERROR, f"a meta command's field {name} is {value!r}")
    return value


def address_of(items: Sequence[Any]) -> NodeAddress:
    """Parse a node address from a command. Raises CallerError if it is malformed."""
    if len(items) != 4 or not isinstance(items[0], str) or not all(type(port) is int for port in items[1:]):
        raise CallerError(Status.INTERNAL_SERVER_ERROR, f"{items!r} is not a node address")
    return NodeAddress(*items)


def _privileges[T](kind: Callable[[Any], T], items: Sequence[Any]) -> list[T]:
    try:
        return list(map(kind, items))
    except ValueError as error:
        raise CallerError(Status.QUERY_PROCESS_ERROR, f"No such privilege {error}") from None


_LIST_DECODERS: dict[object, Callable[[list[Any]], object]] = {
    NodeAddress: address_of,
    CompletedBackup: lambda items: CompletedBackup(*items),
    Sequence[str]: lambda items: list(map(str, items)),
    Sequence[Privilege]: lambda items: _privileges(Privilege, items),
    Sequence[GroupedPrivilege]: lambda items: _privileges(GroupedPrivilege, list(map(str, items))),
    Sequence[TablePrivilege]: lambda items: [privilege for privilege in TablePrivilege if privilege in items],
}
