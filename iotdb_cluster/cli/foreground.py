"""`iotdb node` and `iotdb add`, which prepare the process for a node before any library has started a thread."""

from __future__ import annotations

import contextlib
import ctypes
import gc
import os
import sys
from collections.abc import Sequence

from iotdb_cluster.common.processor import require_instructions
from iotdb_cluster.server import signals
from iotdb_cluster.server.command_names import has_help_option, name_of, own_name
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE

M_ARENA_MAX = -8  # a parameter of glibc's mallopt
ADD_USAGE = """usage: {add} [--data DIR]
       {add} -c CONF_DIR | -seed_nodes LIST [OPTIONS OF {node}]

The first form adds a node to the cluster that `{start}` runs on this machine (in DIR), and returns when the node
has received its data. The second form runs a node in the foreground and joins it to a multi-machine cluster;
with --processes it adds a whole machine."""


def usage() -> str:
    """Return the help text of `iotdb node`."""
    from iotdb_cluster.server.arguments import usage as node_usage

    return node_usage()


def node(argv: Sequence[str]) -> int:
    """Run a node in the foreground and return its exit code."""
    if "-r" in argv:  # the same as `iotdb remove`
        from iotdb_cluster.cli.nodetool.remove import main as remove_node

        return remove_node([argument for argument in argv if argument != "-r"])
    if has_help_option(argv):
        print(usage())
        return DONE
    require_instructions()  # a supervisor does not import the libraries that its nodes need
    signals.block()
    if "MALLOC_ARENA_MAX" not in os.environ:
        with contextlib.suppress(AttributeError):  # the C library is not glibc
            ctypes.CDLL(None).mallopt(M_ARENA_MAX, 2)  # lets threads reuse each other's freed memory
    gc.disable()  # imports create little garbage, and each collection would scan all earlier modules
    from iotdb_cluster.cluster.config import BadConfiguration
    from iotdb_cluster.server.arguments import parse_arguments, read_settings
    from iotdb_cluster.server.other_machines import check_peer_security
    from iotdb_cluster.server.processes.protocol import ASSIGNMENT_VARIABLE

    try:
        arguments = parse_arguments(argv)
        loaded = read_settings(arguments)
        if ASSIGNMENT_VARIABLE not in os.environ:  # otherwise the supervisor has checked it
            check_peer_security(loaded.settings)
        if loaded.settings.processes == 1 or ASSIGNMENT_VARIABLE in os.environ:
            from iotdb_cluster.server.node import main
        else:
            from iotdb_cluster.server.processes.command import main
        gc.freeze()
    except (BadConfiguration, OSError) as error:
        print(error, file=sys.stderr)
        return BAD_ARGUMENTS
    finally:
        gc.enable()
    return main(arguments, loaded)


def add(argv: Sequence[str]) -> int:
    """Run a joining node, or add a node to the local cluster. Return the exit code."""
    if has_help_option(argv):
        print(ADD_USAGE.format(add=own_name("add"), node=name_of("node"), start=name_of("start")))
        return 0
    if argv and argv[0] != "--data":
        return node(["-a", *argv])
    from iotdb_cluster.cli.local_cluster.commands import start

    code: int = start.main(["--add", *argv], own_name("add"), standalone_mode=False)
    return code
