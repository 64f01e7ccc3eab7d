"""The mutable schema of one database. A call that raises an exception has changed nothing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from sys import intern

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.schema.checkpoint import decode_schema
from iotdb_cluster.schema.device_index import ALL_DEVICES, DeviceIndex, DeviceIndexPage, Span
from iotdb_cluster.schema.device_patterns import named_devices
from iotdb_cluster.schema.measurement_sets import (
    NO_LABELS,
    NO_MEASUREMENTS,
    InternTable,
    LabelSet,
    MeasurementSet,
    count_tag_keys,
)
from iotdb_cluster.schema.paths import (
    ROOT,
    PathPattern,
    check_series_path,
    illegal_path,
    is_node,
    join_path,
    path_does_not_exist,
    split_device,
)
from iotdb_cluster.schema.series import Series, SeriesChange, SeriesSpec, check_spec
from iotdb_cluster.schema.series_declaration import (
    Labels,
    Pairs,
    SeriesDeclaration,
    declaration_of,
    interned_labels,
    labels_of,
)
from iotdb_cluster.schema.series_scan import MatchedMeasurements
from iotdb_cluster.schema.view import SchemaView, TreeSnapshot


class SchemaTree(SchemaView):
    """The mutable schema of one database. If the database is "root", it accepts series at any path."""

    def __init__(self, database: str = ROOT) -> None:
        super().__init__(database)
        self._sets = InternTable(NO_MEASUREMENTS)
        self._labels = InternTable(NO_LABELS)
        self._snapshot: TreeSnapshot | None = None  # cached until the next change

    @classmethod
    def load(cls, data: bytes | memoryview) -> SchemaTree:
        """Rebuild a schema from the bytes of `dump`. Raises CorruptData for corruption or an unknown version."""
        decoded = decode_schema(data)
        tree = cls(decoded.database)
        users = Counter(decoded.set_of)
        sets = [tree._change_set(NO_MEASUREMENTS, items, users[i]) for i, items in enumerate(decoded.sets)]
        users = Counter(decoded.labels_of)
        labels = [tree._change_labels(NO_LABELS, items, users[i]) for i, items in enumerate(decoded.labels)]
        device_sets = [sets[i] for i in decoded.set_of]
        device_labels = [labels[i] for i in decoded.labels_of]
        tree._index = DeviceIndex(decoded.devices, device_sets, device_labels)
        return tree

    def snapshot(self) -> TreeSnapshot:
        """Return an immutable snapshot that any thread may read. It shares memory with the tree, copy-on-write."""
        if self._snapshot is None:
            view = self._snapshot = TreeSnapshot(self._path)
            view._index, view._tag_keys = self._index.snapshot(), self._tag_keys.copy()
            view._tag_index = self._tag_index
            view._series_count = self._series_count
            view._selection_cache = self._selection_cache
            view.version = self.version
            self._sets.freeze()
            self._labels.freeze()
        return self._snapshot

    @property
    def shared_sets(self) -> int:
        """The number of interned measurement sets and label sets."""
        return len(self._sets) + len(self._labels)

    # --- bookkeeping of every change ----------------------------------------------------------------------------------

    def _begin_change(self) -> None:
        self.version += 1
        self._snapshot, self._selection_cache = None, {}

    def _change_set(
        self, old: MeasurementSet, changes: Mapping[str, SeriesDeclaration | None], users: int
    ) -> MeasurementSet:
        before = len(old.items)
        new = self._sets.apply_changes(old, changes, users)
        self._series_count += (len(new.items) - before) * users
        return new

    def _change_labels(self, old: LabelSet, changes: Mapping[str, Labels | None], users: int) -> LabelSet:
        changes = {name: labels for name, labels in changes.items() if labels is not None or name in old.items}
        count_tag_keys(self._tag_keys, [old.items[name] for name in changes if name in old.items], -users)
        count_tag_keys(self._tag_keys, filter(None, changes.values()), users)
        return self._labels.apply_changes(old, changes, users)

    def _put(self, device: str, name: str, declaration: SeriesDeclaration, labels: Labels | None) -> Series:
        self._begin_change()
        measurements, label_set = self._index.get(device)
        if measurements is NO_MEASUREMENTS:
            self._tag_index.add([device])
        if measurements.items.get(name) != declaration:
            measurements = self._change_set(measurements, {intern(name): declaration}, 1)
        if label_set.items.get(name) != labels:
            label_set = self._change_labels(label_set, {intern(name): labels}, 1)
        self._index.put(device, measurements, label_set)
        return declaration.with_labels(labels).to_series(f"{device}.{name}")

    # --- creating -----------------------------------------------------------------------------------------------------

    def create_series(self, spec: SeriesSpec) -> Series:
        """Create a series. Raises 300 if it exists, 299 if its alias does; 303, 315, 318 or 411 if it is invalid."""
        nodes = check_series_path(spec.path)
        if len(nodes) <= len(self._nodes) or nodes[: len(self._nodes)] != self._nodes:
            raise illegal_path(spec.path)
        check_spec(spec)
        device, name, alias = join_path(nodes[:-1]), nodes[-1], spec.alias
        if self.measurements(device).real_name(name) is not None:
            raise CallerError(Status.PATH_ALREADY_EXIST, f"Path [{spec.path}] already exist")
        if alias is not None and (alias == name or self._is_taken(device, alias)):
            raise CallerError(Status.ALIAS_ALREADY_EXIST, f"Alias [{alias}] for Path [{spec.path}] already exist")
        return self._put(device, name, declaration_of(spec), labels_of(spec.tags, spec.attributes))

    def _is_taken(self, device: str, alias: str) -> bool:
        if self.measurements(device).real_name(alias) is not None:
            return True
        return is_node(alias) and self._index.has_children(f"{device}.{alias}")

    def ensure_series(self, specs: Sequence[SeriesSpec]) -> list[Series | CallerError]:
        """Return for each spec the series with that path or alias, created as declared if there was none.

        A spec that can be neither found nor created gets its error, and does not affect the others.
        """
        outcomes: list[Series | CallerError] = []
        for spec in specs:
            try:
                outcomes.append(self.get(spec.path) or self.create_series(spec))
            except CallerError as error:
                outcomes.append(error)
        return outcomes

    def ensure_set(self, measurements: Mapping[str, SeriesDeclaration], devices: Iterable[str]) -> None:
        """Add these measurements to each device, except those that it already has by name or alias.

        The caller must have validated the paths and declarations, which have no alias, tags or attributes.
        """
        by_set: dict[MeasurementSet, dict[str, LabelSet]] = {}
        for device in devices:
            old, labels = self._index.get(device)
            by_set.setdefault(old, {})[device] = labels
        for old, members in by_set.items():
            missing = {
                intern(name): declaration for name, declaration in measurements.items() if old.real_name(name) is None
            }
            if missing:
                self._begin_change()
                if old is NO_MEASUREMENTS:
                    self._tag_index.add(list(members))
                new = self._change_set(old, missing, len(members))
                for device, labels in members.items():
                    self._index.put(device, new, labels)

    # --- altering and deleting ----------------------------------------------------------------------------------------

    def alter(self, path: str, change: SeriesChange) -> Series:
        """Change tags, attributes or the alias. Raises 304 without such a series, 303 or 411 for an invalid change."""
        series = self.get(path)
        if series is None:
            raise path_does_not_exist(path)
        tags, attributes = change.apply(series.path, series.tags, series.attributes)
        device, name = split_device(series.path)
        declaration = self.measurements(device).items[name]
        if change.alias is not None and change.alias != declaration.alias:
            if self._is_taken(device, change.alias):
                raise CallerError(Status.METADATA_ERROR, "The alias already exists.")
            declaration = declaration._replace(alias=change.alias)
        return self._put(device, name, declaration, labels_of(tags, attributes))

    def put_attributes(self, measurement: str, attributes: Mapping[str, Pairs]) -> None:
        """Replace the attributes of `measurement` for each given device, as computed by `changed_attributes`."""
        self._begin_change()
        for device, pairs in attributes.items():
            measurements, labels = self._index.get(device)
            new = interned_labels((), pairs) if pairs else None
            self._index.put(device, measurements, self._change_labels(labels, {measurement: new}, 1))

    def delete(self, pattern: PathPattern, span: Span = ALL_DEVICES) -> int:
        """Delete the matching series of the devices in a range of paths. Return the number of deleted series."""
        before = self._series_count
        for page, matched in [matches for scan in self._scans(pattern) for matches in scan.pages(span)]:
            self._begin_change()
            self._delete_from(page, matched)
        return before - self._series_count

    def delete_all(self, patterns: Sequence[PathPattern], span: Span) -> int:
        """`delete` the series of several patterns. Named devices need no scan."""
        if span != ALL_DEVICES or (devices := named_devices(patterns)) is None:
            return sum(self.delete(pattern, span) for pattern in patterns)
        before = self._series_count
        self.remove_devices(devices, with_labels=True)
        return before - self._series_count

    def remove_devices(self, devices: Iterable[str], *, with_labels: bool) -> int:
        """Remove devices with all their series, and return how many were removed.

        Devices with tags or attributes are kept unless `with_labels` is set.
        """
        by_content: dict[tuple[MeasurementSet, LabelSet], list[str]] = {}
        for device in dict.fromkeys(devices):
            measurements, labels = self._index.get(device)
            if measurements.items and (with_labels or not labels.items):
                by_content.setdefault((measurements, labels), []).append(device)
        for (measurements, labels), members in by_content.items():
            self._begin_change()
            names = dict.fromkeys(measurements.items)
            self._change_set(measurements, names, len(members))
            self._change_labels(labels, names, len(members))
            for device in members:
                self._index.put(device, NO_MEASUREMENTS, NO_LABELS)
            self._tag_index.count_removed(len(members))
        return sum(map(len, by_content.values()))

    def _delete_from(self, page: DeviceIndexPage, matched: list[MatchedMeasurements]) -> None:
        devices = list(zip(matched, page.sets, page.labels, strict=True))
        sets, labels = {}, {}
        for key, users in Counter(devices).items():
            names = dict.fromkeys([name for name, _ in key[0].items])
            sets[key] = self._change_set(key[1], names, users)
            labels[key] = self._change_labels(key[2], names, users)
            if sets[key] is NO_MEASUREMENTS:
                self._tag_index.count_removed(users)
        self._index.put_scanned(
            DeviceIndexPage(page.paths, list(map(sets.__getitem__, devices)), list(map(labels.__getitem__, devices)))
        )
