"""Exports by device when a measurement has different types in different devices, which ALIGN BY DEVICE refuses.

Devices whose types agree are queried together. The file has one column for each measurement and type.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence

from iotdb_cluster.cli.client.connection import (
    PageColumn,
    RemoteResultSet,
    RequestRefused,
    ResultPage,
    ServerConnection,
)
from iotdb_cluster.common.cache import Memo
from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.sql_names import backquoted
from iotdb_cluster.common.value_types import ClientType, DataType
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.schema import ROOT, join_path, split_device, split_path
from iotdb_cluster.sql.names import display_node
from iotdb_cluster.sql.request_names import parse_path

DEVICES_PER_QUERY = 500
_MIXED_TYPES = "should be the same across devices"  # its status code is shared with unrelated errors

_Measurement = tuple[str, ClientType]  # the name as results show it


def quoted_path(path: str) -> str:
    """Return a path or pattern with all nodes but wildcards in backquotes, because plain names can be keywords."""
    nodes = map(display_node, split_path(path)[1:])
    return join_path([ROOT, *(node if node.startswith("`") or "*" in node else backquoted(node) for node in nodes)])


def has_mixed_types(error: RequestRefused) -> bool:
    return _MIXED_TYPES in error.message


def mixed_pages(
    connection: ServerConnection, scope: str, where: str, warn: Callable[[WarningText], None]
) -> Generator[ResultPage]:
    """Yield a page without rows, for its header, and then the rows of all devices in `scope`."""
    devices = _measurements_by_device(connection, scope)
    measurements = sorted(
        {measurement for device_measurements in devices.values() for measurement in device_measurements}
    )
    types = Counter(name for name, _ in measurements)
    titles = {
        (name, data_type): f"{name}({data_type.name})" if types[name] > 1 else name for name, data_type in measurements
    }
    devices_by_types: dict[frozenset[_Measurement], list[str]] = {}
    for device, device_measurements in devices.items():
        devices_by_types.setdefault(frozenset(item for item in device_measurements if types[item[0]] > 1), []).append(
            device
        )
    omitted: set[_Measurement] = set()

    def with_all_columns(page: ResultPage) -> ResultPage:
        cells = {(column.name, column.client_type): column.cells for column in page.columns[2:]}
        for key in sorted(cells.keys() - titles.keys() - omitted):
            if cells[key].mask().any():
                omitted.add(key)
                warn(WarningText(f"{key[0]} ({key[1].name}) got its first points during the export and is left out."))
        columns = [
            PageColumn(
                title, cells[key] if key in cells else Column.nulls(key[1].stored_type, page.rows), declared=key[1]
            )
            for key, title in titles.items()
        ]
        return ResultPage([*page.columns[:2], *columns], page.rows)

    time, device_column = Column.nulls(DataType.INT64, 0), Column.nulls(DataType.TEXT, 0)
    yield with_all_columns(ResultPage([PageColumn("Time", time, True), PageColumn("Device", device_column)], 0))
    for members in devices_by_types.values():
        for start in range(0, len(members), DEVICES_PER_QUERY):
            yield from map(with_all_columns, _pages(connection, members[start : start + DEVICES_PER_QUERY], where))


def _measurements_by_device(connection: ServerConnection, scope: str) -> dict[str, list[_Measurement]]:
    """List the series that have points. Unlike SHOW TIMESERIES, LAST needs no privilege beyond that of the export."""
    interned: Memo[tuple[str, bytes], _Measurement] = Memo(
        lambda key: (display_node(key[0]), ClientType[key[1].decode()])
    )
    devices: dict[str, list[_Measurement]] = {}
    for page in _query(connection, f"SELECT LAST * FROM {scope}"):
        _, paths, _, types = page.columns
        for path, data_type in zip(paths.cells.tolist(), types.cells.tolist(), strict=True):
            device, name = split_device(parse_path(path.decode()))
            devices.setdefault(device, []).append(interned[name, data_type])
    return devices


def _pages(connection: ServerConnection, devices: Sequence[str], where: str) -> Iterator[ResultPage]:
    try:
        pages = _query(connection, f"SELECT * FROM {', '.join(map(quoted_path, devices))}{where} ALIGN BY DEVICE")
    except RequestRefused as error:
        if not has_mixed_types(error) or len(devices) == 1:
            raise
        half = len(devices) // 2  # series without points can have yet other types
        yield from _pages(connection, devices[:half], where)
        yield from _pages(connection, devices[half:], where)
    else:
        yield from pages


def _query(connection: ServerConnection, statement: str) -> Iterator[ResultPage]:
    results = connection.execute(statement)
    return results.pages() if isinstance(results, RemoteResultSet) else iter(())
