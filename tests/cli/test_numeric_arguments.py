"""Characters such as "²" count as digits but are not numbers. Commands report them as usage errors."""

from __future__ import annotations

import pytest

from iotdb_cluster.cli.import_export.files.column_roles import resolve_column
from iotdb_cluster.cli.import_export.files.options import DataFileError
from iotdb_cluster.cli.nodetool import remove
from iotdb_cluster.cli.shell import cli_command
from iotdb_cluster.cluster.config.property_files import BadConfiguration
from iotdb_cluster.server import arguments


def test_superscript_is_not_a_client_port() -> None:
    with pytest.raises(cli_command.BadUsage, match="expected a port"):
        cli_command.parse_arguments(["-p", "²"])


def test_superscript_is_not_a_meta_port(capsys: pytest.CaptureFixture[str]) -> None:
    assert remove.main(["127.0.0.1", "²"]) == remove.BAD_ARGUMENTS
    assert "specify the node" in capsys.readouterr().err


def test_superscript_is_not_a_node_id() -> None:
    with pytest.raises(BadConfiguration, match="--replace needs"):
        arguments.parse_arguments(["-a", "--replace", "²"])


def test_superscript_is_not_a_column_number() -> None:
    with pytest.raises(DataFileError, match="the columns are a, b"):
        resolve_column("²", ["a", "b"], "--time")
