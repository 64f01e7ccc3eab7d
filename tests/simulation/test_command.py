"""The simulation's command line."""

import json

from click.testing import CliRunner

from tests.simulator.__main__ import main


def test_simulation_command_fails_if_time_runs_out_before_all_seeds_start() -> None:
    result = CliRunner().invoke(main, ["--seeds", "3", "--minutes", "-1", "--log", "warning"])
    summary = json.loads(result.output.splitlines()[-1])
    assert (result.exit_code, summary["ok"]) == (1, False)
    assert "only 0 of 3 runs" in summary["failures"][0]
