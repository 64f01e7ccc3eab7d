"""Runs many `iotdb` commands of the source tree on PYTHONPATH in one process, which saves their startup time.

Each line of standard input is a JSON list of arguments. Each response is a line with the exit code and both outputs.
This script runs with the code of a release, so it must not import other modules of the tests.
"""

import json
import sys
import traceback

import click
from click.testing import CliRunner

from iotdb_cluster.cli.main import main


def run(arguments: list[str]) -> tuple[int, str, str]:
    result = CliRunner().invoke(click.Command("iotdb", callback=lambda: sys.exit(main(arguments))))
    crash = traceback.format_exception(result.exception) if isinstance(result.exception, Exception) else []
    return result.exit_code, result.stdout, result.stderr + "".join(crash)


if __name__ == "__main__":
    for line in sys.stdin:
        print(json.dumps(run(json.loads(line))), flush=True)
