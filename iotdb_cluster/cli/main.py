"""The entry point of `iotdb` and of the scripts in `sbin/`. A subcommand's module is imported only when it runs."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from importlib.util import find_spec
from typing import Any

import click
from click.shell_completion import CompletionItem, get_completion_class

import iotdb_cluster
from iotdb_cluster.common.terminal import protect_terminals
from iotdb_cluster.server.command_names import COMMAND, called_as
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DONE, INTERRUPTED, CommandFailed

CLI_PACKAGE = "iotdb_cluster.cli"
# name -> ("module:attribute", summary). The attribute is a click command, or a function that takes the arguments and
# returns the exit code.
COMMANDS = {
    "demo": ("local_cluster.demo:demo", "Start a node with sample data and run a first query"),
    "start": ("local_cluster.commands:start", "Start a cluster on this machine: one node, or --nodes 3"),
    "stop": ("local_cluster.commands:stop", "Stop the nodes of a directory; the data is kept"),
    "sql": ("shell.sql_command:sql", "Open the SQL shell, or run statements and exit"),
    "cli": ("shell.cli_command:main", "The same shell with the dialect and options of IoTDB 0.12"),
    "import": ("import_export.import_command:import_command", "Import files into time series"),
    "export": ("import_export.export_command:export_command", "Write the result of a query to a file"),
    "accounts": ("accounts.commands:accounts", "Create accounts for a list of devices, and rotate their secrets"),
    "migrate": ("migrate.command:migrate", "Copy a running Apache IoTDB to this cluster"),
    "nodetool": ("nodetool.commands:run", "Inspect, back up, restore or rebalance a running cluster"),
    "node": ("foreground:node", "Run a node in the foreground, or one per core"),
    "add": ("foreground:add", "Add a node or a machine to a running cluster"),
    "secret": ("secret:secret", "Create the secret of a cluster on several machines"),
    "remove": ("nodetool.remove:main", "Remove a node or a machine from a running cluster"),
    "top": ("top:top", "Watch a running cluster: rates, latencies, the busiest devices"),
    "doctor": ("doctor:doctor", "Check a cluster and its machines for problems and suggest fixes"),
    "raft-log": ("raft_log:main", "Print the records of a write-ahead log"),
    "chunk-file": ("chunk_file:main", "Print or verify the content of a chunk file"),
    "docs": ("manual:docs", "Show or search the manual, which messages cite as docs/*.md"),
    "files": ("manual:files", "Write property files, systemd units and monitoring files"),
    "completion": ("main:completion", "Print a shell completion script"),
}
SCRIPTS = {  # only for the scripts, whose defaults differ from those of the subcommands
    "start-cluster": "local_cluster.commands:start_cluster",
    "stop-cluster": "local_cluster.commands:stop_cluster",
    "stop-node": "local_cluster.stop:stop",
}
COMPLETION_VARIABLE = "_IOTDB_COMPLETE"  # the environment variable with which a shell requests completions


class _PassthroughCommand(click.Command):
    """A click command that passes its arguments unparsed to a function. Completion takes the options from `usage`."""

    def __init__(self, name: str, run: Callable[[Sequence[str]], int], usage: Callable[[], str]) -> None:
        super().__init__(name, add_help_option=False)
        self._run = run
        self._usage = usage

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.args = list(args)
        return []

    def invoke(self, ctx: click.Context) -> int:
        return self._run(ctx.args)

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        del ctx
        if not incomplete.startswith("-"):
            return [CompletionItem(incomplete, type="file")]
        words = {word.strip("[],") for word in self._usage().split()}
        return [CompletionItem(word) for word in sorted(words) if word.startswith(incomplete) and word.strip("-")]


class _LazyGroup(click.Group):
    """A click group that lists its subcommands without importing their modules."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        del ctx
        return [
            name for name, (location, _) in COMMANDS.items() if find_spec(f"{CLI_PACKAGE}.{location.partition(':')[0]}")
        ]

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in self.list_commands(ctx):
            return _load_command(cmd_name, ctx.resilient_parsing)
        if not ctx.resilient_parsing and cmd_name in import_module(f"{CLI_PACKAGE}.nodetool.commands").main.commands:
            ctx.fail(f"No such command {cmd_name!r}. Use `{COMMAND} nodetool {cmd_name}`.")
        return None

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, COMMANDS[name][1]) for name in self.list_commands(ctx)])

    def shell_complete(self, ctx: click.Context, incomplete: str) -> list[CompletionItem]:
        names = [name for name in self.list_commands(ctx) if name.startswith(incomplete)]
        return [CompletionItem(name, help=COMMANDS[name][1]) for name in names]


def _load_command(name: str, for_completion: bool = False) -> click.Command:
    """Import a subcommand by name. With `for_completion`, the result is used only to complete arguments."""
    module, _, attribute = (SCRIPTS.get(name) or COMMANDS[name][0]).partition(":")
    imported = import_module(f"{CLI_PACKAGE}.{module}")
    entry_point: Any = getattr(imported, attribute)
    if for_completion and name == "nodetool":  # the click command that `run` wraps
        entry_point = imported.main
    if isinstance(entry_point, click.Command):
        return entry_point
    return _PassthroughCommand(name, entry_point, getattr(imported, "usage", str))


@click.group(COMMAND, cls=_LazyGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(iotdb_cluster.__version__, message="iotdb-cluster %(version)s")
def commands() -> None:
    """A distributed time-series database.

    Try `iotdb demo` first. `iotdb start` starts an empty node, `iotdb sql` queries it and `iotdb stop` stops it.
    Every command has --help.
    """


@click.command()
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(shell: str) -> None:
    """Print the completion script for SHELL.

    For bash: iotdb completion bash > ~/.local/share/bash-completion/completions/iotdb
    """
    completer_class = get_completion_class(shell)
    if completer_class is not None:
        click.echo(completer_class(commands, {}, COMMAND, COMPLETION_VARIABLE).source())


def main(argv: Sequence[str] | None = None) -> int:
    """Run the subcommand in `argv` (default: the process's arguments) and return its exit code."""
    protect_terminals()
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # nothing uses the thread per core that numpy would start
    arguments = list(sys.argv[1:] if argv is None else argv)
    if argv is None and arguments[:1] in (["import"], ["export"], ["sql"], ["cli"]):
        from iotdb_cluster.cli.import_export.process_setup import prepare_process

        prepare_process()
    program = called_as()
    is_script = program.rpartition("/")[2] != COMMAND
    if arguments[1:] == ["--version"] or (is_script and arguments[-1] == "--version"):
        del arguments[:-1]
    elif len(arguments) > 1 and arguments[-1] == "-h":  # with a value after it, -h is the host option of some commands
        arguments[-1] = "--help"
    try:
        if is_script and arguments != ["--version"]:
            code = _load_command(arguments[0]).main(arguments[1:], program, standalone_mode=False)
        else:
            code = commands.main(arguments, program, COMPLETION_VARIABLE, standalone_mode=False)
    except CommandFailed as error:
        name = program.rpartition("/")[2].removesuffix(".sh") if is_script else f"{COMMAND} {arguments[0]}"
        click.echo(f"{name}: {error}", err=True)
        return error.code
    except click.ClickException as error:
        error.show()
        return BAD_ARGUMENTS
    except click.Abort, KeyboardInterrupt:
        return INTERRUPTED
    return code if isinstance(code, int) else DONE
