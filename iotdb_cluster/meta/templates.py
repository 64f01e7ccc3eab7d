"""Device templates: lists of series, and the paths below which devices get them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import TEMPLATE_COLUMNS_MAX, TEMPLATES_MAX
from iotdb_cluster.schema.paths import join_path, split_path


class TemplateColumn(NamedTuple):
    """A series of a template: its name, and the names of type, encoding and compressor as the client declared them."""

    name: str
    type: str
    encoding: str
    compressor: str


class Template(NamedTuple):
    """A named list of series that devices can share."""

    name: str
    aligned: bool
    columns: tuple[TemplateColumn, ...]


def _metadata_error(text: str) -> CallerError:
    return CallerError(Status.METADATA_ERROR, text)


class TemplateRegistry:
    """The device templates and the paths on which they are set. A template covers its subtree and is never nested."""

    def __init__(self) -> None:
        self._by_name: dict[str, Template] = {}
        self._paths: dict[str, str] = {}

    @property
    def paths(self) -> dict[str, str]:
        """The name of the template that is set on each path. Read only."""
        return self._paths

    def names(self) -> list[str]:
        return sorted(self._by_name)

    def get(self, name: str) -> Template:
        """Return a template by name. Raises CallerError 321 if it does not exist."""
        if name not in self._by_name:
            raise CallerError(Status.UNDEFINED_TEMPLATE, f"Template {name} does not exist")
        return self._by_name[name]

    def path_of(self, path: str) -> str | None:
        """Return the path at or above `path` on which a template is set, or None."""
        nodes = split_path(path)
        above = (join_path(nodes[:length]) for length in range(len(nodes), 0, -1))
        return next((candidate for candidate in above if candidate in self._paths), None)

    def of(self, device: str) -> Template | None:
        """Return the template that applies to a device, or None."""
        path = self.path_of(device) if self._paths else None
        return None if path is None else self._by_name[self._paths[path]]

    # --- changing -----------------------------------------------------------------------------------------------------

    def create(self, name: str, aligned: bool, columns: Sequence[Any]) -> None:
        if name in self._by_name:
            raise _metadata_error(f"Duplicated template name: {name}")
        if len(self._by_name) >= TEMPLATES_MAX:
            raise _metadata_error(f"the limit of {TEMPLATES_MAX} templates is reached: drop some")
        self._put(Template(name, aligned, ()), columns)

    def extend(self, name: str, columns: Sequence[Any]) -> None:
        self._put(self.get(name), columns)

    def _put(self, template: Template, columns: Sequence[Any]) -> None:
        added = tuple(TemplateColumn(*column) for column in columns)
        names = {column.name for column in template.columns}
        for column in added:
            if column.name in names:
                raise _metadata_error(
                    f"Measurement [{column.name}] already exist in schemaengine template {template.name}"
                )
            names.add(column.name)
        if len(names) > TEMPLATE_COLUMNS_MAX:
            raise _metadata_error(f"a template can have at most {TEMPLATE_COLUMNS_MAX} series")
        self._by_name[template.name] = template._replace(columns=template.columns + added)

    def drop(self, name: str) -> None:
        self.get(name)
        if name in self._paths.values():
            raise _metadata_error(f"Template [{name}] has been set on MTree, cannot be dropped now.")
        del self._by_name[name]

    def set(self, name: str, path: str) -> None:
        self.check_free(name, path)
        self._paths[path] = name

    def check_free(self, name: str, path: str) -> None:
        """Check that a template exists and that none is set above, on or below the path. Raises CallerError."""
        self.get(name)
        conflict = self.path_of(path) or next(
            (candidate for candidate in sorted(self._paths) if candidate.startswith(path + ".")), None
        )
        if conflict is not None:
            raise _metadata_error(f"Template already exists on {conflict}")

    def unset(self, name: str, path: str) -> None:
        self.get(name)
        if self._paths.get(path) != name:
            raise _metadata_error(f"No template on {path}")
        del self._paths[path]

    def keep_within(self, databases: Sequence[str]) -> None:
        """Unset the templates on paths that are not above, at or below one of the remaining databases."""
        for candidate in list(self._paths):
            if not any(
                f"{candidate}.".startswith(f"{database}.") or database.startswith(f"{candidate}.")
                for database in databases
            ):
                del self._paths[candidate]

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def __bool__(self) -> bool:
        return bool(self._by_name)

    def dump(self) -> list[Any]:
        templates = [
            [template.name, template.aligned, list(map(list, template.columns))]
            for _, template in sorted(self._by_name.items())
        ]
        return [templates, [list(item) for item in sorted(self._paths.items())]]

    @classmethod
    def load(cls, dumped: Iterable[Any]) -> TemplateRegistry:
        registry = cls()
        templates, paths = dumped
        for name, aligned, columns in templates:
            registry._put(Template(name, aligned, ()), columns)
        registry._paths = dict(paths)
        return registry
