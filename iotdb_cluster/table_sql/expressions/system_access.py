"""Records how one translation depends on the system catalog."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence

from iotdb_cluster.table_sql.expressions.tree import COORDINATOR, RESERVES_VECTOR, EngineFunction
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.pg_catalog.session_catalog import SessionCatalog

CALL_PYTHON = EngineFunction("call_python", COORDINATOR | RESERVES_VECTOR)
PythonFunction = Callable[[Sequence[str | None]], str | None]


class SystemAccess:
    """A translation's access to the catalog of a PostgreSQL session. Once it `is_used`, the plan must not be cached.

    `functions` are the Python functions that the generated SQL calls, by their names in it.
    """

    def __init__(self) -> None:
        self.catalog: SessionCatalog | None = None
        self.functions: dict[str, PythonFunction] = {}
        self.is_used = False
        self._names: dict[Hashable, str] = {}

    def read_catalog(self) -> SessionCatalog:
        if self.catalog is None:
            raise semantic_error("the system catalog needs a session of the PostgreSQL port")
        self.is_used = True
        return self.catalog

    def register(self, key: Hashable, function: PythonFunction) -> str:
        """Return the name of a function. Equal keys get the same name, so that equal expressions get equal SQL."""
        name = self._names.setdefault(key, f"f{len(self._names)}")
        self.functions[name] = function
        return name
