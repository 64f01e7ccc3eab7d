"""Command names as the user must type them: `iotdb cli` if installed, `sbin/start-cli.sh` in a checkout."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence

CALLED_AS = "IOTDB_CALLED_AS"  # the path of the script that was called, as it was typed; `sbin/run` sets it
COMMAND = "iotdb"
SCRIPTS = {
    "start": "start-cluster.sh",
    "stop": "stop-cluster.sh",
    "node": "start-node.sh",
    "add": "add-node.sh",
    "remove": "remove-node.sh",
    "cli": "start-cli.sh",
    "nodetool": "nodetool.sh",
}


def called_as() -> str:
    """Return the running script or `iotdb` executable, in a form that the user's shell can find."""
    script = os.environ.get(CALLED_AS)
    if script:
        directory, name = os.path.split(os.path.normpath(script))
        return f"{directory or '.'}/{name}"
    program = sys.argv[0]
    if os.path.basename(program) != COMMAND or not os.path.exists(program):  # a module, or a test
        return COMMAND
    on_path = shutil.which(COMMAND)
    return COMMAND if on_path is not None and os.path.samefile(on_path, program) else program


def own_name(command: str) -> str:
    """Return the name of the running command, for its usage text."""
    program = called_as()
    return f"{program} {command}" if os.path.basename(program) == COMMAND else program


def name_of(command: str) -> str:
    """Return how the user would invoke another command, for a hint."""
    program = called_as()
    directory, name = os.path.split(program)
    return f"{program} {command}" if name == COMMAND else f"{directory}/{SCRIPTS.get(command, f'{COMMAND} {command}')}"


def has_help_option(words: Sequence[str]) -> bool:
    """Return whether a command line contains a help option."""
    return not {"-h", "-help", "--help"}.isdisjoint(words)
