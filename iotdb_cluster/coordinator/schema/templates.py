"""Executes device template statements, and creates the series that devices get from templates.

A template's series are ordinary series that record its name. A device gets them from a statement, or with its first
points.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from itertools import takewhile
from typing import Any

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.cluster.transport import Deadline
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.coordinator.access.undoable import UndoableStatement
from iotdb_cluster.coordinator.buffered_result import LiteralResult
from iotdb_cluster.coordinator.schema.changes import TEMPLATE_SET, SchemaChanges
from iotdb_cluster.dialects import Dialect
from iotdb_cluster.meta import commands
from iotdb_cluster.schema import (
    NO_FILTER,
    Glob,
    SeriesFilter,
    join_path,
    split_path,
    template_declarations,
    template_series,
)
from iotdb_cluster.sql.ast import statements as st
from iotdb_cluster.sql.names import display_path

_NO_DATABASE, _ILLEGAL, _NOT_SET, _NOT_ACTIVE, _EXISTS = 500, 510, 513, 524, 527  # codes for 1.0+ clients
ALL_TEMPLATES = "*"  # the template name that selects all templates when listing paths


async def propagate_template(node: NodeContext, changes: SchemaChanges, name: str, deadline: Deadline) -> None:
    """Create the series that the devices of an extended template lack."""
    templates = node.meta.state.templates
    paths = [split_path(path) for path, owner in templates.paths.items() if owner == name]
    if not paths:
        return
    levels = takewhile(lambda nodes: len(set(nodes)) == 1, zip(*paths, strict=False))
    ancestor = join_path([nodes[0] for nodes in levels])
    devices = [*await changes.devices(ancestor, deadline), *await changes.devices(f"{ancestor}.**", deadline)]
    template = templates.get(name)
    measurements = template_declarations(name, template.aligned, template.columns)
    await changes.ensure_measurements([path for path, _, owner in devices if owner == name], measurements, deadline)


class TemplateStatements:
    """Executes device template statements. The caller checks the session's privileges."""

    def __init__(self, node: NodeContext, changes: SchemaChanges) -> None:
        self._node = node
        self._changes = changes
        self.handlers: dict[type[st.Statement], Callable[[Any, Deadline], Awaitable[None]]] = {
            st.CreateTemplate: self._create,
            st.ExtendTemplate: self._extend,
            st.DropTemplate: self._drop,
            st.SetTemplate: self._set,
            st.UnsetTemplate: self._unset,
            st.ActivateTemplate: self._activate,
        }

    @staticmethod
    def _columns(name: str, series: Sequence[st.CreateTimeseries]) -> list[tuple[str, str, str, str]]:
        """Convert a template's series to the columns that meta stores. Raises for the first invalid one."""
        columns = [
            (column.path, column.data_type.name, _code_name(column.encoding), _code_name(column.compressor))
            for column in series
        ]
        template_series(name, False, columns, "root.template.device")
        return columns

    async def _create(self, statement: st.CreateTemplate, deadline: Deadline) -> None:
        name, aligned = statement.name, statement.aligned
        try:
            columns = self._columns(name, statement.series)
        except CallerError as error:
            text = f"create template error -{error.message}"
            raise CallerError(error.code, text, detailed_code=_ILLEGAL) from None
        await self._node.meta.propose(commands.CreateTemplate(name, aligned, columns), deadline)

    async def _extend(self, statement: st.ExtendTemplate, deadline: Deadline) -> None:
        await self._node.meta.barrier(deadline)
        existing = {column.name for column in self._node.meta.state.templates.get(statement.name).columns}
        columns = self._columns(statement.name, statement.series)
        duplicate = next((name for name, *_ in columns if name in existing), None)
        if duplicate is not None:
            text = f"Measurement [{duplicate}] already exist in schemaengine template {statement.name}"
            raise CallerError(Status.METADATA_ERROR, text, detailed_code=_EXISTS)
        await self._node.meta.propose(commands.ExtendTemplate(statement.name, columns), deadline)
        await self._node.meta.settle(deadline)
        await propagate_template(self._node, self._changes, statement.name, deadline)

    async def _drop(self, statement: st.DropTemplate, deadline: Deadline) -> None:
        await self._node.meta.propose(commands.DropTemplate(statement.name), deadline)

    async def _set(self, statement: st.SetTemplate, deadline: Deadline) -> None:
        name, path = statement.name, statement.path
        await self._node.meta.barrier(deadline)
        self._node.meta.state.templates.check_free(name, path)
        for pattern in (path, f"{path}.**"):
            if await self._changes.select(pattern, NO_FILTER, deadline, limit=1):
                text = f"Cannot set device template [{name}] to path [{path}]"
                text += f" since there's timeseries under path [{path}]."
                raise CallerError(Status.METADATA_ERROR, text, detailed_code=TEMPLATE_SET)
        below = (database.path.startswith(f"{path}.") for database in self._node.meta.state.databases())
        if self._node.meta.state.database_of(path) is None and not any(below):
            text = f"Storage group is not set for current seriesPath: [{path}]"
            raise CallerError(Status.METADATA_ERROR, text, detailed_code=_NO_DATABASE)
        await self._node.meta.propose(commands.AssignTemplate(name, path, True), deadline)
        await self._node.meta.settle(deadline)

    async def _unset(self, statement: st.UnsetTemplate, deadline: Deadline) -> None:
        name, path = statement.name, statement.path
        await self._node.meta.barrier(deadline)
        self._node.meta.state.templates.get(name)
        if self._node.meta.state.templates.paths.get(path) != name:
            raise CallerError(Status.METADATA_ERROR, f"No template on {path}", detailed_code=_NOT_SET)
        using = [
            *await self._devices_using(name, path, deadline),
            *await self._devices_using(name, f"{path}.**", deadline),
        ]
        if using:
            raise CallerError(Status.TEMPLATE_IN_USE, f"Template is in use on {using[0]}")
        await self._node.meta.propose(commands.AssignTemplate(name, path, False), deadline)
        await self._node.meta.settle(deadline)

    # --- devices ------------------------------------------------------------------------------------------------------

    async def _devices_using(self, name: str | None, pattern: str, deadline: Deadline) -> list[str]:
        """Return the devices that match the pattern and use the named template, or any template for None."""
        await self._node.meta.barrier(deadline)
        if name is not None:
            self._node.meta.state.templates.get(name)
        devices = await self._changes.devices(pattern, deadline)
        return sorted(path for path, _, template in devices if template is not None and name in (None, template))

    async def _create_series(self, device: str, deadline: Deadline) -> None:
        """Create the series of a device's template that the device does not have yet."""
        template = self._node.meta.state.templates.of(device)
        if template is not None:
            specs = template_series(template.name, template.aligned, template.columns, device)
            for outcome in await self._changes.create_series(specs, deadline):
                if outcome is not None and outcome.code != Status.PATH_ALREADY_EXIST:
                    raise outcome

    async def _activate(self, statement: st.ActivateTemplate, deadline: Deadline) -> None:
        await self._node.meta.barrier(deadline)
        device = statement.path
        if self._node.meta.state.templates.of(device) is None:
            raise CallerError(Status.METADATA_ERROR, f"Path [{device}] has not been set any template.")
        if await self._devices_using(None, device, deadline):
            raise CallerError(Status.TEMPLATE_IN_USE, f"Template is in use on {device}")
        await self._create_series(device, deadline)

    async def deactivate(self, statement: st.DeactivateTemplate, undo: UndoableStatement, deadline: Deadline) -> None:
        choice = SeriesFilter(template=statement.name or "*")
        await self._node.meta.barrier(deadline)
        assignments = self._node.meta.state.templates.paths.items()
        for pattern in statement.paths:
            below = [split_path(path) for path, name in assignments if statement.name in (None, name)]
            if not any(map(Glob.parse(pattern).touches, below)):
                text = f"Device Template {statement.name or '*'} is not set on any prefix path of [{pattern}]"
                raise CallerError(Status.METADATA_ERROR, text, detailed_code=_NOT_SET)
            if not await self._devices_using(statement.name, pattern, deadline):
                text = "Target Device Template is not activated on any path matched by given path pattern"
                raise CallerError(Status.METADATA_ERROR, text, detailed_code=_NOT_ACTIVE)
            await self._changes.recording(undo).delete_chosen(f"{pattern}.*", choice, deadline)

    # --- SHOW statements ----------------------------------------------------------------------------------------------

    async def show(self, statement: st.ShowTemplates, dialect: Dialect, deadline: Deadline) -> LiteralResult:
        await self._node.meta.barrier(deadline)
        templates = self._node.meta.state.templates
        rows: list[tuple[str, ...]]
        if not statement.name:
            table, rows = "templates", [(name,) for name in templates.names()]
        elif statement.topic == "nodes":
            table = "template nodes"
            rows = [(display_path(name), *rest) for name, *rest in templates.get(statement.name).columns]
        else:
            table = "template paths"
            rows = [(display_path(path),) for path in await self._paths(statement, deadline)]
        return LiteralResult([title for title, _ in dialect.columns_of(table)], rows, "SHOW")

    async def _paths(self, statement: st.ShowTemplates, deadline: Deadline) -> list[str]:
        templates = self._node.meta.state.templates
        name = None if statement.name == ALL_TEMPLATES else statement.name
        if statement.topic != "set":
            return await self._devices_using(name, "root.**", deadline) if name in (None, *templates.names()) else []
        if name is not None:
            templates.get(name)
        return [path for path, owner in sorted(templates.paths.items()) if name in (None, owner)]


def _code_name(code: Any) -> str:
    return "DICTIONARY" if code.name == "PLAIN_DICTIONARY" else str(code.name)
