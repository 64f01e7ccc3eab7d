"""The import rules between packages (docs/design/README.md), checked against the source."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "iotdb_cluster"
SOURCES = sorted(PACKAGE.rglob("*.py"))
WORLD = "runtime.world"
DEFINITIONS = {
    *("tables.catalog", "tables.changes", "tables.column_origins", "tables.column_quota", "tables.errors"),
    "tables.spellings",
}
TABLES = {"tables", *DEFINITIONS}
BELOW_CLUSTER = {
    *("compat", "rpc", "raft", "meta", "data", "partition", "schema", "sql", "query", "auth", "storage", WORLD),
    *("table_sql", "links", "alerts", *TABLES),
}
SHARED = {"common", "dialects", "runtime"}  # any layer may import these; `runtime.world` is a layer of its own
# What each layer may import besides itself and SHARED. A module belongs to the layer with the longest matching name.
LAYERS: dict[str, set[str]] = {
    "common": set(),
    "dialects": set(),
    "runtime": set(),
    WORLD: set(),
    "raft": set(),
    "schema": set(),
    "partition": set(),
    "auth": {"schema"},
    "sql": {"schema"},
    "storage": {WORLD},
    "query": {"storage", "schema", "sql"},
    "tables.catalog": set(),
    "tables.changes": {"tables.catalog"},
    "tables.errors": set(),
    "tables.column_origins": {"tables.catalog"},
    "tables.column_quota": {"tables.catalog", "tables.column_origins"},
    "tables.spellings": {"tables.catalog"},
    "tables": {*DEFINITIONS, "storage", "schema", "sql", "query", "auth"},
    "table_sql": {*TABLES, "storage", "schema", "sql", "query", "auth"},
    "links": {*TABLES, "storage", "schema", "query"},
    "alerts": {*TABLES, "table_sql", "sql"},
    "meta": {"partition", "schema", "auth", *DEFINITIONS},
    "compat.schema_digests": {"schema"},
    "data": {"compat.schema_digests", "storage", "schema", "query", WORLD},
    "rpc": {WORLD},
    "compat": {"tables", "meta", "data", "query", "storage", "schema", "sql"},
    "cluster": BELOW_CLUSTER,
    "coordinator": {*BELOW_CLUSTER, "cluster"},
    "backup": {*BELOW_CLUSTER, "cluster", "coordinator"},
    "operations": {*BELOW_CLUSTER, "cluster", "coordinator", "backup"},
    "node": {*BELOW_CLUSTER, "cluster", "coordinator", "backup", "operations"},
    "server.http.rest": {"rpc", "schema"},
    "server.http.console": {"server.http.rest", "rpc", "schema"},
    "server.mqtt": {"rpc"},
    "server": {
        *("node", "operations", "coordinator", "cluster"),
        "server.http.rest",
        "server.http.console",
        "server.mqtt",
        "rpc",
        "schema",
        "sql",
        "tables.errors",
        WORLD,
    },
    "cli.import_export.files": {"schema", "sql", "tables.catalog"},
    "cli": {
        *("server", "operations", "cluster"),
        "cli.import_export.files",
        "storage",
        "schema",
        "sql",
        "query",
        *("table_sql", "tables", "tables.catalog", "tables.errors"),
        "rpc",
        WORLD,
    },
}
OLD_FORMATS = {
    "old_formats": "common",
    "old_formats.full_copy": "backup",
    "old_formats.row_groups": "storage",
    "old_formats.schema_version_1": "schema",
    "old_formats.statistics_blocks": "storage",
    "old_formats.whole_directory": "storage",
}
# The methods of files and file systems that can change something, and the modules and functions that call them.
WRITING_METHODS = {"open", "write", "truncate", "make_directories", "rename", "remove", "remove_tree", "link"}
WRITING_IMPORTS = re.compile(r"writer|durable|renaming|replace_file|maintenance", re.IGNORECASE)
OTHER_LAYER = {
    **OLD_FORMATS,
    "server.mqtt.listener": "server",
    "runtime.offload": WORLD,
    "runtime.job_activity": WORLD,
    "runtime.local_paths": WORLD,
    "runtime.maintenance": WORLD,
    "runtime.node_tasks": WORLD,
    "runtime.time_share": WORLD,
}
# The packages inside `cluster/`, lowest first, with those that they may import.
CLUSTER_LAYERS: dict[str, set[str]] = {
    "config": set(),
    "log": set(),
    "multiraft": {"log"},
    "transport": {"config", "multiraft"},
    "replicas": {"config", "log", "multiraft", "transport"},
    "serving": {"config", "multiraft", "transport", "replicas"},
    "maintenance": {"config", "log", "multiraft", "transport", "replicas", "serving"},
    "membership": {"config", "log", "multiraft", "transport", "replicas"},
    "slot_moves": {"config", "log", "multiraft", "transport", "replicas", "maintenance"},
}
# The packages above `cluster/`, with those inside it that they may import.
CLUSTER_USERS: dict[str, set[str]] = {
    "coordinator": {"config", "multiraft", "transport", "replicas", "maintenance"},
    "backup": {"multiraft", "transport", "replicas", "maintenance", "membership", "slot_moves"},
    "operations": {"config", "log", "multiraft", "transport", "replicas", "maintenance", "membership", "slot_moves"},
}
# The subpackages of these packages, lowest first. Each may import only those before it.
SUBPACKAGES = {
    "storage": "codecs disk rows statistics chunk memory shared shards read latest maintenance",
    "rpc": "codec ingest peers clients",
    "query": "aggregation devices expressions functions operators metadata planner shard_reads",
    "coordinator": "access schema read write jobs admin tables table_queries views histories alerts corrections undo "
    "lines mqtt links",
    "tables": "scans histories line_protocol mqtt charts parsing writes pg_catalog",
}
# The parts of `table_sql`, with those that each may import besides `errors` and `expressions`.
QUERY_STAGES: dict[str, set[str]] = {
    "errors": set(),
    "expressions": set(),
    "functions": set(),
    "parse": set(),
    "plan": set(),
    "bind": {"functions", "parse", "plan"},
    "postgres": {"functions", "parse", "plan", "bind"},
    "optimize": {"plan"},
    "generate": {"functions", "parse", "plan"},
    "planner": {"parse", "plan", "bind", "optimize", "generate"},
    "execute": {"functions", "parse", "plan", "bind", "postgres", "optimize", "generate", "planner"},
    "views": {"functions", "parse", "plan", "bind", "planner", "execute"},
}
SYNCHRONOUS = (
    "compat",
    "raft",
    "sql",
    "query",
    "schema",
    "partition",
    "auth",
    "meta",
    "data",
    "tables",
    "table_sql",
    "links",
)
USE_THE_SYSTEM = {"common", "runtime", WORLD, "server", "cli", "cli.import_export.files"}
# All other layers reach time, randomness, files, sockets and threads only through `world`.
SYSTEM_MODULES = {
    "concurrent",
    "io",
    "multiprocessing",
    "os",
    "pathlib",
    "secrets",
    "select",
    "shutil",
    "signal",
    "socket",
    "subprocess",
    "tempfile",
    "threading",
    "time",
    "uuid",
}
SYSTEM_CALLS = {
    "open",
    "random.random",
    "random.randrange",
    "random.randint",
    "random.choice",
    "random.shuffle",
    "datetime.now",
    "datetime.datetime.now",
    "asyncio.to_thread",
    "asyncio.open_connection",
    "asyncio.start_server",
    "np.random.default_rng",
}


@cache
def module_name(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE).with_suffix("").parts).removesuffix(".__init__")


@cache
def layer_of(module: str) -> str:
    matches = [layer for layer in LAYERS if f"{module}.".startswith(f"{layer}.")]
    return OTHER_LAYER.get(module) or max(matches, key=len, default="")


def modules(layer: str) -> list[Path]:
    return [path for path in SOURCES if layer_of(module_name(path)) == layer]


@cache
def nodes_of(path: Path) -> list[ast.AST]:
    return list(ast.walk(ast.parse(path.read_text())))


@pytest.fixture(scope="module", autouse=True)
def release_syntax_trees() -> Iterator[None]:
    """Free the cached trees, which would slow down garbage collection in all later tests."""
    yield
    nodes_of.cache_clear()


def imports(path: Path) -> Iterator[tuple[int, str]]:
    """Yield (line, module). `from package import module` yields the module, not the package."""
    for node in nodes_of(path):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}:{node.lineno}: use an absolute import"
            for alias in node.names:
                inner = ROOT / node.module.replace(".", "/") / alias.name
                is_module = inner.is_dir() or inner.with_suffix(".py").exists()
                yield node.lineno, f"{node.module}.{alias.name}" if is_module else node.module


@cache
def own_imports(path: Path) -> list[tuple[int, str]]:
    prefix = "iotdb_cluster."
    return [(line, name.removeprefix(prefix)) for line, name in imports(path) if name.startswith(prefix)]


def test_every_module_is_in_a_layer() -> None:
    assert {path.name for path in modules("")} <= {"__init__.py", "__main__.py"}
    assert {path.parent for path in modules("")} == {PACKAGE}


def test_every_package_has_a_docstring() -> None:
    for directory in {path.parent for path in PACKAGE.rglob("*.py")}:
        assert ast.get_docstring(nodes_of(directory / "__init__.py")[0]), directory


def test_imports_respect_layer_order() -> None:
    violations = [
        f"{path.relative_to(ROOT)}:{line} imports {name}"
        for layer in LAYERS
        for path in modules(layer)
        for line, name in own_imports(path)
        if layer_of(name) not in LAYERS[layer] | SHARED | {layer}
    ]
    assert not violations, "\n".join(violations)


def test_every_cluster_module_belongs_to_a_listed_subpackage() -> None:
    cluster = PACKAGE / "cluster"
    assert {path.name for path in cluster.glob("*.py")} == {"__init__.py"}
    assert {path.parent.name for path in cluster.glob("*/*.py")} == set(CLUSTER_LAYERS)


def test_cluster_layer_table_is_in_dependency_order() -> None:
    order = list(CLUSTER_LAYERS)
    for package, below in CLUSTER_LAYERS.items():
        assert below <= set(order[: order.index(package)]), package


def test_cluster_packages_use_only_the_interfaces_of_lower_ones() -> None:
    violations = []
    packages = {f"cluster.{name}": below for name, below in CLUSTER_LAYERS.items()} | CLUSTER_USERS
    for package, below in packages.items():
        interfaces = "", ".messages", ".link_messages", ".load_messages", ".undo_messages"
        allowed = {f"cluster.{lower}{part}" for lower in below for part in interfaces}
        violations += [
            f"{path.relative_to(ROOT)}:{line} imports {name}"
            for path in sorted((PACKAGE / package.replace(".", "/")).rglob("*.py"))
            for line, name in own_imports(path)
            if layer_of(name) == "cluster" and not f"{name}.".startswith(f"{package}.") and name not in allowed
        ]
    assert not violations, "\n".join(violations)


def imports_between_children(package: str) -> dict[str, set[str]]:
    """Map each module and subpackage directly below a package to the siblings that it imports."""
    prefix, graph = f"{package}.", dict[str, set[str]]()
    for path in (PACKAGE / package.replace(".", "/")).rglob("*.py"):
        if module_name(path) != package:
            names = [module_name(path), *(name for _, name in own_imports(path) if name.startswith(prefix))]
            child, *imported = [name.removeprefix(prefix).split(".")[0] for name in names]
            graph.setdefault(child, set()).update(set(imported) - {child})
    return graph


def test_subpackages_import_only_lower_ones() -> None:
    for package, names in SUBPACKAGES.items():
        order, graph = names.split(), imports_between_children(package)
        assert {path.parent.name for path in PACKAGE.glob(f"{package.replace('.', '/')}/*/*.py")} == set(order)
        for index, name in enumerate(order):
            assert not graph[name] & set(order[index:]), f"{package}.{name} imports a higher subpackage"
        TopologicalSorter(graph).prepare()  # raises CycleError for a cycle through one of the package's own modules


def test_stages_of_a_table_query_import_one_way() -> None:
    graph = imports_between_children("table_sql")
    assert graph.keys() == QUERY_STAGES.keys()
    for stage, imported in graph.items():
        assert imported <= QUERY_STAGES[stage] | {"errors", "expressions"}, stage
    TopologicalSorter(graph).prepare()


def test_the_readers_of_old_formats_cannot_write() -> None:
    violations = [
        f"{path.name}:{node.lineno}"
        for path in (PACKAGE / "old_formats").glob("*.py")
        for node in nodes_of(path)
        if (isinstance(node, ast.Attribute) and node.attr in WRITING_METHODS)
        or (isinstance(node, ast.Import | ast.ImportFrom) and WRITING_IMPORTS.search(ast.unparse(node)))
    ]
    assert not violations, violations


def test_common_imports_no_other_package() -> None:
    imported = [(path.name, name) for path in modules("common") for _, name in own_imports(path)]
    assert not [(file, name) for file, name in imported if layer_of(name) != "common"]


def test_there_are_no_import_cycles() -> None:
    """The product's modules have no import cycles, even counting imports under TYPE_CHECKING."""
    graph = {module_name(path): {name for _, name in own_imports(path)} for path in PACKAGE.rglob("*.py")}
    while leaves := {name for name, needs in graph.items() if needs.isdisjoint(graph)}:
        graph = {name: needs for name, needs in graph.items() if name not in leaves}
    assert not graph, f"these modules, or their imports, form a cycle: {sorted(graph)}"


def test_core_layers_do_not_access_os_directly() -> None:
    paths = [path for layer in LAYERS if layer not in USE_THE_SYSTEM for path in modules(layer)]
    violations = []
    for path in paths:
        violations += [
            f"{path.relative_to(ROOT)}:{line} imports {name}"
            for line, name in imports(path)
            if name.split(".")[0] in SYSTEM_MODULES and not is_harmless(path, name)
        ]
        violations += [
            f"{path.relative_to(ROOT)}:{node.lineno} calls {name_of(node.func)}"
            for node in nodes_of(path)
            if isinstance(node, ast.Call) and name_of(node.func) in SYSTEM_CALLS
        ]
    assert not violations, "\n".join(violations)


def is_harmless(path: Path, name: str) -> bool:
    """Return whether a restricted import is allowed: `threading` for locks, or `pathlib` to find IDL files."""
    if name == "threading":
        used = {name_of(node) for node in nodes_of(path) if isinstance(node, ast.Attribute)}
        return {member for member in used if member.startswith("threading.")} <= {"threading.Lock", "threading.RLock"}
    return name == "pathlib" and module_name(path) == "rpc.codec.idl"


def test_state_machines_and_planners_are_synchronous() -> None:
    violations = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for layer in SYNCHRONOUS
        for path in modules(layer)
        for node in nodes_of(path)
        if isinstance(node, ast.AsyncFunctionDef | ast.Await)
    ]
    assert not violations, "\n".join(violations)


def name_of(node: ast.expr) -> str:
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        return f"{name_of(node.value)}.{node.attr}"
    return ""
