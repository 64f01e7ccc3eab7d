"""Loads the IDL files of `thrift/`: `client()` and `node()` return modules with a class per struct.

`client.thrift` is the service that stock clients talk to, `node.thrift` the one between nodes. No files are generated
from them.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path
from types import ModuleType
from typing import Any, Literal

import thriftpy2

_PACKAGE = Path(__file__).parents[2]
# A wheel has the directory inside the package (see setup.py); a checkout has it at the top level.
DIRECTORY = _PACKAGE / "thrift" if (_PACKAGE / "thrift").is_dir() else _PACKAGE.parent / "thrift"


@cache
def client() -> ModuleType:
    """Return the module of the client service. The first call takes 0.1 s to load it."""
    return thriftpy2.load(str(DIRECTORY / "client.thrift"), "iotdb_client_thrift")


@cache
def call_struct(method: str, part: Literal["args", "result"]) -> Any:
    """Return the class of the arguments or of the result of one of the client service's methods."""
    return getattr(client().TSIService, f"{method}_{part}")


@cache
def node() -> ModuleType:
    """Return the module of the service between nodes."""
    return thriftpy2.load(str(DIRECTORY / "node.thrift"), "iotdb_node_thrift")
