"""Exports by device when a measurement has different types in different devices, which ALIGN BY DEVICE refuses.

Devices whose types agree are queried together. The file has one column for each measurement and type.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterator, Sequence

from iotdb_cluster.cli.client.connection import Connection, PageColumn, Refused, ResultPage, Results
from iotdb_cluster.cli.import_export.export_types import quoted_path
from iotdb_cluster.common.columns import ClientType, Column, DataType
from iotdb_cluster.schema import Memo, split_device
from iotdb_cluster.sql.names import shown_node
from iotdb_cluster.sql.request_names import parse_path

DEVICES_PER_QUERY = 500
_MIXED_TYPES = "should be the same across devices"  # its status code is shared with unrelated errors

_Measurement = tuple[str, ClientType]  # the name as results show it


def has_mixed_types(error: Refused) -> bool:
    return _MIXED_TYPES in error.message


def mixed_pages(
    current: Connection, scope: str, where: str, warn: Callable[[str], None]
) -> Generator[ResultPage, None, None]:
    """Yield a page without rows, for its header, and then the rows of all devices in `scope`."""
    devices = _measurements_by_device(current, scope)
    measurements = sorted({measurement for own in devices.values() for measurement in own})
    types = Counter(name for name, _ in measurements)
    titles = {(name, kind): f"{name}({kind.name})" if types[name] > 1 else name for name, kind in measurements}
    alike: dict[frozenset[_Measurement], list[str]] = {}
    for device, own in devices.items():
        alike.setdefault(frozenset(item for item in own if types[item[0]] > 1), []).append(device)
    left_out: set[_Measurement] = set()

    def widened(page: ResultPage) -> ResultPage:
        cells = {(column.name, column.client_type): column.cells for column in page.columns[2:]}
        for key in sorted(cells.keys() - titles.keys() - left_out):
            if cells[key].mask().any():
                left_out.add(key)
                warn(f"Note: {key[0]} ({key[1].name}) got its first points during the export and is left out.")
        columns = [
            PageColumn(title, cells[key] if key in cells else Column.nulls(key[1].kept, page.rows), declared=key[1])
            for key, title in titles.items()
        ]
        return ResultPage([*page.columns[:2], *columns], page.rows)

    time, device_column = Column.nulls(DataType.INT64, 0), Column.nulls(DataType.TEXT, 0)
    yield widened(ResultPage([PageColumn("Time", time, True), PageColumn("Device", device_column)], 0))
    for members in alike.values():
        for start in range(0, len(members), DEVICES_PER_QUERY):
            yield from map(widened, _pages(current, members[start : start + DEVICES_PER_QUERY], where))


def _measurements_by_device(current: Connection, scope: str) -> dict[str, list[_Measurement]]:
    """List the series that have points. Unlike SHOW TIMESERIES, LAST needs no privilege beyond that of the export."""
    shared: Memo[tuple[str, bytes], _Measurement] = Memo(lambda key: (shown_node(key[0]), ClientType[key[1].decode()]))
    devices: dict[str, list[_Measurement]] = {}
    for page in _query(current, f"SELECT LAST * FROM {scope}"):
        _, paths, _, types = page.columns
        for path, kind in zip(paths.cells.tolist(), types.cells.tolist(), strict=True):
            device, name = split_device(parse_path(path.decode()))
            devices.setdefault(device, []).append(shared[name, kind])
    return devices


def _pages(current: Connection, devices: Sequence[str], where: str) -> Iterator[ResultPage]:
    try:
        pages = _query(current, f"SELECT * FROM {', '.join(map(quoted_path, devices))}{where} ALIGN BY DEVICE")
    except Refused as error:
        if not has_mixed_types(error) or len(devices) == 1:
            raise
        half = len(devices) // 2  # series without points can have yet other types
        yield from _pages(current, devices[:half], where)
        yield from _pages(current, devices[half:], where)
    else:
        yield from pages


def _query(current: Connection, statement: str) -> Iterator[ResultPage]:
    results = current.execute(statement)
    return results.pages() if isinstance(results, Results) else iter(())
