"""Finds the thresholds that are declared with `tunable`, and gives them their test values in this process."""

from __future__ import annotations

import ast
import random
import re
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pathlib import Path

from iotdb_cluster.common.cache import clear_caches

PACKAGE = Path(__file__).parents[2] / "iotdb_cluster"
# A seed changes one of these shares of the thresholds. Changing all would hide the paths behind a disabled shortcut.
CHANGED_SHARES = (0.0, 0.2, 0.5, 0.8)
_DECLARATION = re.compile(r"\n([A-Z_]+) = (tunable\((?:[^()]|\([^()]*\))*\))")
_IMPORT = re.compile(r"\nfrom iotdb_cluster\.([\w.]+) import (\([^)]*\)|.*)")


@dataclass(frozen=True, slots=True)
class Threshold:
    """A constant that is declared with `tunable`."""

    name: str
    modules: tuple[str, ...]  # the declaring module, and those that have a copy because they import the name
    test_values: tuple[float, ...]  # including those of the presets
    presets: Mapping[str, float]


def module_sources() -> Iterator[tuple[str, str]]:
    """Yield the name of each module, relative to the package, and its source."""
    for path in sorted(PACKAGE.rglob("*.py")):
        module = ".".join(path.relative_to(PACKAGE).with_suffix("").parts)
        yield module.removesuffix(".__init__"), path.read_text(encoding="utf-8")


@cache
def declared_thresholds() -> Mapping[str, Threshold]:
    """Return all thresholds, by keys such as "storage.read.device_scan.DIRECT_SHARDS_MAX"."""
    declarations = []
    importers = defaultdict(list)
    for module, source in module_sources():
        declarations += [(module, name, call) for name, call in _DECLARATION.findall(source)]
        for origin, names in _IMPORT.findall(source):
            for name in re.findall(r"\b[A-Z_]+\b", names):
                importers[origin, name].append(module)

    def holders(module: str, name: str) -> Iterator[str]:
        yield module
        for importer in importers[module, name]:
            yield from holders(importer, name)

    thresholds = {}
    for module, name, call in declarations:
        keywords = (node for node in ast.walk(ast.parse(call)) if isinstance(node, ast.keyword))
        presets = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in keywords}
        tests = presets.pop("tests", ())
        test_values = tuple(sorted({*tests, *presets.values()}))
        thresholds[f"{module}.{name}"] = Threshold(name, tuple(holders(module, name)), test_values, presets)
    return thresholds


def preset(name: str) -> dict[str, float]:
    """Return the values of the thresholds whose declarations have this keyword."""
    values = {key: each.presets[name] for key, each in declared_thresholds().items() if name in each.presets}
    if not values:
        raise KeyError(f"no threshold declares a value for the preset {name}")
    return values


def draw_thresholds(seed: int | str, share: float | None = None) -> dict[str, float]:
    """Return test values for a share of the thresholds. By default the seed draws the share too."""
    if share is None:
        share = random.Random(f"thresholds:{seed}").choice(CHANGED_SHARES)
    values = {}
    for key, threshold in declared_thresholds().items():
        rng = random.Random(f"{key}:{seed}")  # a new declaration must not change what a seed draws for the others
        if rng.random() < share:
            values[key] = rng.choice(threshold.test_values)
    return values


@contextmanager
def use_thresholds(values: Mapping[str, float]) -> Iterator[None]:
    """Give thresholds these values for the duration of a `with` block."""
    thresholds = declared_thresholds()
    # Import first: a module that is imported after a change would keep the test value.
    changes = [
        (import_module(f"iotdb_cluster.{module}"), thresholds[key].name, value)
        for key, value in values.items()
        for module in thresholds[key].modules
    ]
    with ExitStack() as stack:
        clear_caches()  # the layout of a cached object can depend on a threshold
        stack.callback(clear_caches)
        for module, name, value in changes:
            stack.callback(setattr, module, name, getattr(module, name))
            setattr(module, name, value)
        yield
