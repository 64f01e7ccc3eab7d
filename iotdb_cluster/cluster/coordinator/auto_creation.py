"""Looks up the series that a write names, and creates the missing ones if the user and the configuration allow it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TypeAlias

from iotdb_cluster.cluster.coordinator.catalog import SERIES_PER_ENTRY, Catalog
from iotdb_cluster.cluster.coordinator.known import (
    WRITE_FAILED,
    Known,
    Resolved,
    StorageGroupRef,
    WriteOptions,
    misaligned,
)
from iotdb_cluster.cluster.coordinator.privileges import Privileges
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.columns import ClientType, Shape
from iotdb_cluster.data import EnsureSeries
from iotdb_cluster.errors import CallerError, Status
from iotdb_cluster.meta import commands
from iotdb_cluster.releases import Release
from iotdb_cluster.requests import RequestId
from iotdb_cluster.schema import (
    SeriesSpec,
    check_measurement,
    check_series_path,
    declared,
    default_compressor,
    default_encoding,
    split_device,
    split_path,
    storage_group_for,
    template_series,
)

# By measurement, the type that a new series gets. None: the write has no value for it, so it is not created.
Columns: TypeAlias = Mapping[str, ClientType | None]


class AutoCreation:
    """The only place where a write changes the schema, whichever interface and client version it comes from."""

    def __init__(self, node: NodeContext, catalog: Catalog, privileges: Privileges) -> None:
        self._node = node
        self._catalog = catalog
        self._privileges = privileges

    async def authorize_database(self, device: str, names: Iterable[str], user: str | None, deadline: Deadline) -> None:
        """Raise CreationDenied if writing these series would create a database that the user may not create.

        Raises a path error instead if no grant would help, so that the write is not kept pending forever.
        """
        meta, nodes = self._node.meta, split_path(device)
        if user is None or user == meta.state.auth.administrator or meta.state.storage_group_of(device) is not None:
            return
        await meta.barrier(deadline)
        if meta.state.storage_group_of(device) is None and self._node.settings.auto_create_schema:
            storage_group_for(nodes, self._node.settings.storage_group_level)
            legal, illegal = _missing(device, dict.fromkeys(names, ClientType.TEXT), Known(0, {}, {}))
            if illegal and not legal:
                raise next(iter(illegal.values()))
            paths = [f"{device}.{name}" for name in legal]
            self._privileges.require_creation(user, "SET_STORAGE_GROUP", paths)
            self._privileges.require_creation(user, "CREATE_TIMESERIES", paths)

    async def database(
        self, device: str, names: Iterable[str], user: str | None, deadline: Deadline
    ) -> StorageGroupRef:
        """Return the database of a device, creating it if necessary. Raises CallerError for a malformed path."""
        await self.authorize_database(device, names, user, deadline)
        return await self._catalog.storage_group(device, deadline)

    async def resolve(
        self, requests: Sequence[tuple[Shape, Sequence[str]]], options: WriteOptions, deadline: Deadline
    ) -> list[list[Resolved | CallerError]]:
        """Check each (shape, distinct devices) against the schema, creating missing databases and series if allowed.

        Returns one result per device. Devices of a request with the same outcome share one `Resolved`.
        """
        refusals: dict[str, CallerError] = {}
        wanted: dict[int, dict[str, dict[str, ClientType | None]]] = {}
        groups: dict[str, StorageGroupRef] = {}
        for shape, devices in requests:
            for device in devices:
                if device in refusals:
                    continue
                try:
                    group = groups[device] = await self.database(device, shape.measurements, options.user, deadline)
                except CallerError as error:
                    refusals[device] = error
                    continue
                columns = wanted.setdefault(group.id, {}).setdefault(device, {})
                for name, kind in zip(shape.measurements, shape.client_types, strict=True):
                    columns.setdefault(name, kind)

        async def look_up(devices: dict[str, dict[str, ClientType | None]]) -> Known | CallerError:
            try:
                return await self.series(groups[next(iter(devices))], devices, options, deadline)
            except CallerError as error:
                return error

        known = dict(zip(wanted, await asyncio.gather(*map(look_up, wanted.values())), strict=True))
        shared: dict[Resolved, Resolved] = {}

        def outcome(device: str, shape: Shape) -> Resolved | CallerError:
            schema = refusals.get(device) or known[groups[device].id]
            if isinstance(schema, CallerError):
                return schema
            resolved = schema.resolve(groups[device], device, shape, options)
            return shared.setdefault(resolved, resolved)

        return [[outcome(device, shape) for device in devices] for shape, devices in requests]

    async def series(
        self, group: StorageGroupRef, devices: Mapping[str, Columns], options: WriteOptions, deadline: Deadline
    ) -> Known:
        """Return the types of these series of one database, and why some devices or series cannot be written."""
        parents = _parent_series(group, devices, options)
        known = await self._look_up(group, devices, parents, deadline)
        refused: dict[str, CallerError] = {}
        if self._node.meta.state.templates.paths:
            refused = self._denied_templates(devices, known, options)
            allowed = {device: columns for device, columns in devices.items() if device not in refused}
            if await self._apply_templates(group, allowed, known, options, deadline):
                known = await self._look_up(group, devices, parents, deadline)
        errors: dict[str, dict[str, CallerError]] = {}
        specs: list[SeriesSpec] = []
        for device, columns in devices.items():
            if device in refused:
                continue
            missing, illegal = _missing(device, columns, known)
            try:
                self._check_device(device, columns, missing, known, parents.get(device), options)
            except CallerError as error:
                refused[device] = error
                continue
            if illegal:
                errors[device] = illegal
            aligned = known.aligned.get(device, False) if options.is_lenient else options.aligned
            specs += [_spec(f"{device}.{name}", kind, options.release, aligned) for name, kind in missing.items()]
        known = replace(known, errors=errors, refused=refused)
        if not specs or not self._node.settings.auto_create_schema:
            return known
        return known.joined(await self._create(group, specs, deadline))

    async def _look_up(
        self,
        group: StorageGroupRef,
        devices: Mapping[str, Columns],
        parents: Mapping[str, tuple[str, str]],
        deadline: Deadline,
    ) -> Known:
        """Look up the named series, those of the devices' templates, and `parents`."""
        names = {
            device: dict.fromkeys([*columns, *self._template_names(device)]) for device, columns in devices.items()
        }
        for device, name in parents.values():
            names.setdefault(device, {})[name] = None
        return await self._catalog.look_up(group, names, deadline)

    def _check_device(
        self,
        device: str,
        columns: Columns,
        missing: Columns,
        known: Known,
        parent: tuple[str, str] | None,
        options: WriteOptions,
    ) -> None:
        """Raise the error that prevents the whole write to this device."""
        complete = all(known.client_type(device, name) is not None for name in columns)
        error = misaligned(device, known.aligned.get(device), options, complete)
        if error is not None:
            raise error
        if missing and parent is not None and known.client_type(*parent) is not None:
            raise CallerError(Status.PATH_ALREADY_EXIST, f"Path [{device}] already exist", later=WRITE_FAILED)
        if self._node.settings.auto_create_schema:
            paths = [f"{device}.{name}" for name in missing]
            self._privileges.require_creation(options.user, "CREATE_TIMESERIES", paths)

    async def _create(self, group: StorageGroupRef, specs: Sequence[SeriesSpec], deadline: Deadline) -> Known:
        """Create those of these series that do not exist."""
        types: dict[str, dict[str, int]] = {}
        type_names: dict[str, dict[str, str]] = {}
        errors: dict[str, dict[str, CallerError]] = {}
        epochs = []
        for start in range(0, len(specs), SERIES_PER_ENTRY):
            chunk = specs[start : start + SERIES_PER_ENTRY]
            response = await self._catalog.at_schema_slot(group, EnsureSeries(group.path, tuple(chunk)), deadline)
            epochs.append(int(response["epoch"]))
            for spec, result in zip(chunk, response["series"], strict=True):
                device, name = split_device(spec.path)
                if not isinstance(result, int):
                    errors.setdefault(device, {})[name] = CallerError(Status(result[0]), result[1], later=WRITE_FAILED)
                    continue
                types.setdefault(device, {})[name] = result
                if result == spec.type:
                    type_names.setdefault(device, {})[name] = spec.declared_type
        return Known(min(epochs), types, errors, {}, type_names)

    # --- device templates ---------------------------------------------------------------------------------------------

    def _template_names(self, device: str) -> list[str]:
        templates = self._node.meta.state.templates
        template = templates.of(device) if templates.paths else None
        return [] if template is None else [column.name for column in template.columns]

    def _new_template_columns(
        self, device: str, columns: Columns, known: Known, options: WriteOptions
    ) -> dict[str, ClientType]:
        """Return the measurements that the write adds to the device's template. Clients before 1.0 add none."""
        extends = options.release >= Release.V1_0 and self._node.settings.auto_create_schema
        if not extends or self._node.meta.state.templates.of(device) is None:
            return {}
        existing = set(self._template_names(device))
        return {name: kind for name, kind in _missing(device, columns, known)[0].items() if name not in existing}

    def _denied_templates(
        self, devices: Mapping[str, Columns], known: Known, options: WriteOptions
    ) -> dict[str, CallerError]:
        """Return an error for each device whose template the user would activate or extend without the privilege."""
        denied: dict[str, CallerError] = {}
        for device, columns in devices.items():
            names = self._template_names(device)
            try:
                if names and not any(known.client_type(device, name) is not None for name in names):
                    paths = [f"{device}.{name}" for name in names]
                    check_series_path(paths[0])
                    self._privileges.require_creation(options.user, "CREATE_TIMESERIES", paths)
                paths = [f"{device}.{name}" for name in self._new_template_columns(device, columns, known, options)]
                self._privileges.require_creation(options.user, "EXTEND_TEMPLATE", paths)
            except CallerError as error:
                denied[device] = error
        return denied

    async def _apply_templates(
        self,
        group: StorageGroupRef,
        devices: Mapping[str, Columns],
        known: Known,
        options: WriteOptions,
        deadline: Deadline,
    ) -> bool:
        """Extend templates and create the template series that the devices lack. Return whether there were any."""
        added: dict[str, dict[str, ClientType]] = {}
        for device, columns in devices.items():
            template = self._node.meta.state.templates.of(device)
            if template is not None:
                for name, kind in self._new_template_columns(device, columns, known, options).items():
                    added.setdefault(template.name, {}).setdefault(name, kind)  # the first value decides
        for name, new_columns in added.items():
            await self._extend_template(name, new_columns, options.release, deadline)
        specs = [
            spec
            for device in devices
            if (template := self._node.meta.state.templates.of(device)) is not None
            for spec in template_series(
                template.name,
                template.aligned,
                [column for column in template.columns if known.client_type(device, column.name) is None],
                device,
            )
        ]
        if specs:
            await self._create(group, specs, deadline)
        return bool(specs)

    async def _extend_template(
        self, template: str, added: Mapping[str, ClientType], release: Release, deadline: Deadline
    ) -> None:
        meta, compressor = self._node.meta, default_compressor(release).name
        for name, kind in added.items():
            column = name, kind.name, default_encoding(kind, release).name, compressor
            try:
                await meta.propose_at(2, partial(_extension, template, column), deadline)
            except CallerError:
                await meta.barrier(deadline)
                if all(existing.name != name for existing in meta.state.templates.get(template).columns):
                    raise  # unless another client has added the same column
        if added:
            await meta.settle(deadline)


def _parent_series(group: StorageGroupRef, devices: Iterable[str], options: WriteOptions) -> dict[str, tuple[str, str]]:
    """Return (device, measurement) of the series that each device's path would name: from 1.0 on none may exist."""
    if options.release < Release.V1_0 or options.is_lenient:
        return {}
    depth = len(split_path(group.path))
    return {device: split_device(device) for device in devices if len(split_path(device)) > depth}


def _missing(device: str, columns: Columns, known: Known) -> tuple[dict[str, ClientType], dict[str, CallerError]]:
    """Return the series to create, and an error for each missing one whose name is not allowed."""
    missing: dict[str, ClientType] = {}
    illegal: dict[str, CallerError] = {}
    for name, kind in columns.items():
        if kind is None or known.client_type(device, name) is not None:
            continue
        try:
            check_measurement(name)
            check_series_path(f"{device}.{name}")
            missing[name] = kind
        except CallerError as error:
            illegal[name] = CallerError(error.code, error.message, later=WRITE_FAILED)
    return missing, illegal


def _spec(path: str, kind: ClientType, release: Release, aligned: bool) -> SeriesSpec:
    return declared(path, kind, default_encoding(kind, release), default_compressor(release), aligned=aligned)


def _extension(template: str, column: tuple[str, str, str, str], request: RequestId) -> bytes:
    return commands.extend_template(request, template, [column])
