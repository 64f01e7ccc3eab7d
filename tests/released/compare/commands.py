"""What scripts rely on: exit codes, output and JSON fields of commands, flags, metrics and configuration keys."""

import json
import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Any

from tests.released.compare.outcomes import Outcome
from tests.released.compare.versions import Installation
from tests.support.write_interfaces import reserved_port, until

SETTLE_S = 15  # on a busy machine, doctor reports a slow node for a while
_SQL = "sql --port {client} --zone Europe/Berlin"
_NODETOOL = "nodetool -p {nodetool} --json"
_EXPORT = "export --port {client} --zone Europe/Berlin"
_IMPORT = "import --port {client} --database plant"
_DOCTOR = "doctor -p {nodetool} --json"
_REPOSITORY = "--repository {directory}/repository"
# They run in this order on one node. Nothing listens on the port {closed}.
COMMANDS = (
    f"{_SQL} --tables -e 'CREATE DATABASE plant'",
    f"{_SQL} --database plant -e 'CREATE TABLE m (dev TAG, kw FLOAT, n INT64, note TEXT, due DATE, raw BLOB)'",
    f"""{_SQL} --database plant -e "INSERT INTO m VALUES (1740812700123, 'a', 0.1, 7, '=1', '2025-03-01', X'ff')" """,
    f"""{_SQL} --database plant -e "INSERT INTO m (time, dev, kw, note) VALUES (1740812800000, 'a', 'NaN', '')" """,
    f"""{_SQL} -e "INSERT INTO root.site.a(time, kw, note) VALUES (1740812700123, 1.5, 'a,b'); FLUSH" """,
    *(f"{_SQL} --database plant --format {form} -e 'SELECT * FROM m ORDER BY time'" for form in ("csv", "json")),
    *(f"{_SQL} --format {form} -e 'SELECT kw, note FROM root.site.a'" for form in ("csv", "json", "csv --numbers")),
    f"{_SQL} --database plant --format csv -e 'DESCRIBE m' -e 'SHOW TABLES'",
    "cli -p {client} -format json -e SHOW TIMESERIES",
    *(f"{_EXPORT} --database plant m --format {form}" for form in ("csv", "jsonl", "csv --types", "csv --numbers")),
    f"{_EXPORT} root.site.a --format csv",
    *(f"{_EXPORT} --database plant m -o m.{suffix}" for suffix in ("parquet", "csv.gz", "txt", "xls")),
    f"{_IMPORT} --table copied m.parquet",
    f"{_IMPORT} --table copied --dry-run m.csv.gz",
    f"{_EXPORT} --database plant copied --format csv --types",
    *(f"{_NODETOOL} {name}" for name in ("status", "ring", "migration", "placement", "slot", "header", "host -a")),
    *(f"{_NODETOOL} {name}" for name in ("groups", "digest", "digest --meta", "snapshots", "content")),
    *(f"{_NODETOOL} {name} --dry-run" for name in ("rebalance", "erase-expired")),
    f"{_NODETOOL} partition -path root.site.a -st 1740812700123 -et 1740812700124",
    f"{_NODETOOL} backup {{directory}}/backup",
    *(f"{_NODETOOL} {name} {_REPOSITORY}" for name in ("backup", "backups", "verify")),
    f"{_NODETOOL} restore {_REPOSITORY} --database plant --as restored",
    f"{_NODETOOL} job",
    "top -p {nodetool} --interval 0.5 --json",
    _DOCTOR,
    f"{_SQL} --database plant -e 'INSERT INTO m (time, kww) VALUES (1, 1)'",
    f"{_DOCTOR} # after one mistyped INSERT",
    f"{_SQL} -e 'SELEC 1'",
    f"{_SQL} --database plant --format csv -e 'SELEC 1; SELECT 2 AS went_on'",
    f"{_SQL} --password wrong -e 'SHOW DATABASES'",
    f"{_SQL} --no-such-option",
    f"{_EXPORT} --database plant missing",
    f"{_IMPORT} --table copied missing.csv",
    f"{_NODETOOL} restore {{directory}}/backup",
    f"{_NODETOOL} verify --repository {{directory}}/missing",
    f"{_NODETOOL} set-replication 0",
    f"{_NODETOOL} no-such-command",
    "chunk-file m.parquet",
    "raft-log missing",
    "sql --port {closed} -e 'SHOW DATABASES'",
    "export --port {closed} root.site.a",
    "import --port {closed} --retry-seconds 0 m.parquet",
    "nodetool -p {closed} status",
    "doctor -p {closed}",
    "top -p {closed}",
)


def json_fields(value: Any, path: str = "") -> Iterator[tuple[str, str]]:
    """Yield the path and type of each field. Their values, such as ports and times, differ from run to run."""
    yield path, "number" if type(value) in (int, float) else type(value).__name__
    if isinstance(value, dict):
        for key, item in value.items():
            yield from json_fields(item, f"{path}.{key if key.isidentifier() else '*'}")
    elif isinstance(value, list):
        for item in value:
            yield from json_fields(item, f"{path}[]")


def _run_command(installation: Installation, command: str, closed_port: int) -> Iterator[tuple[str, Outcome]]:
    member = installation.target.cluster.member(1)
    ports = {"client": member.client_port, "nodetool": member.nodetool_port, "closed": closed_port}
    words = [word.format(directory=installation.directory, **ports) for word in shlex.split(command, comments=True)]
    if command.startswith(_DOCTOR):
        until(lambda: installation.run(*words).returncode == 0, SETTLE_S)
    run = installation.run(*words)

    status = "crashed" if "Traceback" in run.stderr else f"exit {run.returncode}"
    lines = run.stdout.splitlines() if "-format" in command else []  # other text is for people, and may be reworded
    yield command, Outcome(status, [[line] for line in lines], run.stderr.strip())
    if "--json" in words and run.stdout.startswith(("{", "[")):
        # It depends on the moment whether a list of warnings has items, and whether a time or latency is null.
        for path, kind in sorted(set(json_fields(json.loads(run.stdout)))):
            if not path.endswith("[]"):
                yield f"{command}: field {path}", Outcome("present")
                if kind != "NoneType" and not path.endswith("_ms"):
                    yield f"{command}: type of {path}", Outcome(kind)


def _flags(installation: Installation, *command: str) -> Iterator[tuple[str, Outcome]]:
    """Yield the flags in the help of a command and of its subcommands."""
    run = installation.run(*command, "--help")
    name = " ".join(("iotdb", *command))
    yield f"{name} --help", Outcome(f"exit {run.returncode}")
    usage, _, subcommands = run.stdout.partition("\nCommands:")
    for flag in re.findall(r"(?<![\w-])--?[a-zA-Z][\w-]*\b(?!-)", usage):
        yield f"flag {flag} of {name}", Outcome("present")
    for subcommand in re.findall(r"(?m)^  ([a-z-]+)", subcommands):
        yield from _flags(installation, *command, subcommand)


def _metrics(installation: Installation) -> Iterator[tuple[str, Outcome]]:
    """Yield the metrics that the node serves, and those of its manual, which include the ones that need a cluster."""
    for name, kind in re.findall(r"(?m)^# TYPE (\w+) (\w+)", installation.target.http("GET", "/metrics")):
        yield f"metric {name}", Outcome(kind)
    # Releases before 0.9.0 have no page "metrics".
    manual = installation.run("docs", "metrics").stdout or installation.run("docs", "monitoring").stdout
    for name, labels in re.findall(r"(?m)^\| `(\w+_\w+)`(?: `\{(.*?)\}`)?", manual):
        yield f"documented metric {name}", Outcome(f"labels({labels})")


def _configuration_keys(installation: Installation) -> Iterator[tuple[str, Outcome]]:
    """Yield the keys and defaults of the reference, which is generated from the code."""
    reference = installation.run("docs", "configuration").stdout
    for key, default in re.findall(r"(?m)^\| `([a-z]\w+)` \| (`.*?`|none) \|", reference):
        yield f"default of the configuration key {key}", Outcome(default)
    for key in re.findall(r"(?m)(?:^[|-]|[:,]) `([a-z]+_\w+)`", reference):  # also the renamed and ignored ones
        yield f"configuration key {key}", Outcome("present")


def observe_commands(installation: Installation, commands: Sequence[str]) -> dict[str, Outcome]:
    outcomes = {}
    with reserved_port() as closed_port:
        for command in commands:
            outcomes.update(_run_command(installation, command, closed_port))
    for find_names in (_flags, _metrics, _configuration_keys):
        names = dict(find_names(installation))
        assert len(names) > 50, f"{find_names.__name__} no longer understands the text that it reads"
        outcomes |= names
    return outcomes
