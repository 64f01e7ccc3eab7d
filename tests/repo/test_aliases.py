"""A union that code passes to `isinstance` or `get_args` has only classes as members."""

import importlib
import pkgutil
import re
from pathlib import Path
from typing import TypeAliasType, Union, get_args

import iotdb_cluster


def test_no_plain_union_has_a_lazy_alias() -> None:
    """`isinstance` would raise for such a union, but only for the values that no earlier member matches."""
    lazy = []
    for found in pkgutil.walk_packages(iotdb_cluster.__path__, "iotdb_cluster."):
        if not found.name.endswith("__main__"):
            module = importlib.import_module(found.name)
            for name in re.findall(r"^(\w+) = ", Path(module.__file__).read_text(), re.MULTILINE):
                if isinstance(value := getattr(module, name, None), Union):
                    lazy += [f"{found.name}.{name}" for item in get_args(value) if isinstance(item, TypeAliasType)]
    assert lazy == []
