"""Makes the intact part of a damaged backup restorable."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec import structs

from iotdb_cluster.backup.archive import ArchiveDamage, ArchivedShard
from iotdb_cluster.backup.damage import MissingData
from iotdb_cluster.cluster.maintenance import source_databases
from iotdb_cluster.common.columns import pick
from iotdb_cluster.common.time_ranges import unite
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects import DEFAULT_DIALECT
from iotdb_cluster.meta import DatabaseRecord, MetaState
from iotdb_cluster.meta.derived_tables import NO_SOURCE, record_state
from iotdb_cluster.schema import SchemaTree, SeriesSpec, build_series_spec, template_series
from iotdb_cluster.storage import ShardReader
from iotdb_cluster.storage.disk.manifest import manifest_bytes
from iotdb_cluster.storage.read.inventory import Inventory
from iotdb_cluster.storage.rows.grouping import SeriesKey
from iotdb_cluster.tables.catalog import Table
from iotdb_cluster.tables.changes import RecordMissed
from iotdb_cluster.tables.layout import field_series


def intact_shards(shards: Sequence[ArchivedShard], damage: ArchiveDamage) -> list[ArchivedShard]:
    """Return the shards without their unreadable files. A shard that has no other files is left out."""
    intact = []
    for shard in shards:
        files = {path: file for path, file in shard.files.items() if file not in damage.files}
        if len(files) == len(shard.files):
            intact.append(shard)
        elif files:
            state = shard.state()
            state.files = {number: info for number, info in state.files.items() if info.path in files}
            intact.append(ArchivedShard(shard.directory, manifest_bytes(state), files))
    return intact


def salvaged_table(backup: MetaState, table: Table, missing: Sequence[MissingData]) -> Table:
    """Return the definition with which a table is restored. Only those of materialized views change.

    A view is detached from a source that lacks data, because a refresh would erase the only record of that data. Its
    own lost rows become missed windows, which are recomputed or reported as gaps.
    """
    if (derivation := table.derivation) is None or not missing:
        return table
    incomplete_paths = {item.path for item in missing}
    incomplete = {
        source.id
        for _, source in backup.tables.sources_of(table)
        if any(item.path in incomplete_paths for item in source_databases(backup, source))
    }
    derivation = derivation.with_source_ids(lambda link: NO_SOURCE if link.table_id in incomplete else link.table_id)
    if derivation.alert:  # it has no windows, and a restored alert evaluates all rows again
        return structs.replace(table, derivation=derivation)
    own = [item for item in missing if item.path == table.storage_path and not item.is_schema]
    lost = unite([((item.first_time, item.last_time),) for item in own])
    derivation = record_state(derivation, RecordMissed(table.database, table.id, lost, ()))
    return structs.replace(table, derivation=derivation)


class RebuiltSchema:
    """A replacement for a database's lost schema, which declares the series that have points. Runs on a worker."""

    def __init__(self, backup: MetaState, database: DatabaseRecord) -> None:
        self.tree = SchemaTree(database.path)
        self._templates = backup.templates
        tables = backup.tables.stored_at(database.path)
        self._is_table = bool(tables)
        self._types = field_series(*(field for table in tables for field in table.fields))

    def add(self, readers: Sequence[ShardReader]) -> None:
        """Declare the series of shards with disjoint time ranges. A series that conflicts with another is skipped."""
        inventory = Inventory(readers)
        for group in inventory.groups():
            for piece in inventory.scan(group):
                owners = piece.positions.repeat(piece.counts)
                for key, column in zip(group.keys, piece.columns, strict=True):
                    if column is not None:
                        devices = pick(inventory.names, np.unique(owners[column.mask()]))
                        new = [name for name in devices if key[0] not in self.tree.measurements(name).items]
                        self.tree.ensure_series([self._spec(device, key) for device in new])

    def _spec(self, device: str, key: SeriesKey) -> SeriesSpec:
        name, stored_type = key
        if not self._is_table and (template := self._templates.of(device)) is not None:
            columns = [column for column in template.columns if column.name == name]
            for spec in template_series(template.name, template.aligned, columns, device):
                if spec.type is stored_type:
                    return spec
        kind = self._types.get(name, ClientType[stored_type.name])
        encoding = DEFAULT_DIALECT.default_encoding(kind)
        return build_series_spec(f"{device}.{name}", kind, encoding, DEFAULT_DIALECT.default_compressor)
