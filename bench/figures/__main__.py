"""Renews the figures of the manual. See "Published figures" in bench/README.md."""

from __future__ import annotations

import shutil
import subprocess
import sys
import time
from pathlib import Path

import click

from bench.figures.pages import generated_pages
from bench.figures.results import (
    PARTS,
    RESULTS_FILE,
    Results,
    measurements_of,
    outdated_parts,
    read_results,
    require_publishable,
    result_line,
    write_results,
)
from bench.harness.processes import ROOT
from bench.harness.report import has_uncommitted_code
from iotdb_cluster import __version__


def _publish(measurements: Results) -> None:
    """Replace whole parts of the results, so that no table mixes runs, and write the pages."""
    results = read_results(RESULTS_FILE) | measurements
    texts = generated_pages(results, ROOT)  # first, so that an incomplete run changes nothing
    write_results(results, RESULTS_FILE)
    for page, text in texts.items():
        page.write_text(text, encoding="utf-8")


def _record(output: Path) -> bool:
    """Publish the run in a saved output, or print why it is refused. Return whether it was published."""
    try:
        run = result_line(output.read_text(encoding="utf-8"))
        require_publishable(run)
        measurements = measurements_of(run)
        _publish(measurements)
    except (ValueError, LookupError, ArithmeticError) as error:
        reason = f"the run lacks {error}" if isinstance(error, KeyError) else error
        click.echo(f"{output} was not recorded: {reason}", err=True)
        return False
    click.echo(f"Recorded {', '.join(measurements)}. Missed targets: {'; '.join(run['missed']) or 'none'}")
    return True


@click.group(help=__doc__)
def main() -> None:
    pass


@main.command()
@click.argument("parts", nargs=-1, type=click.Choice(list(PARTS)))
def measure(parts: tuple[str, ...]) -> None:
    """Run and record parts: by default, those that this release lacks."""
    names = parts or outdated_parts(read_results(RESULTS_FILE), __version__)
    if not names:
        click.echo(f"All figures are of {__version__}. Name the parts that you want to measure again.")
        return
    if missing := [program for name in names for program in PARTS[name].programs if not shutil.which(program)]:
        raise click.ClickException(f"install {', '.join(missing)}; bench/README.md names the packages")
    if has_uncommitted_code():
        raise click.ClickException("commit your changes to the code first, because the figures name their commit")

    failed = []
    for name in names:
        output = ROOT / "build" / "figures" / f"{name}-{time.strftime('%Y%m%d-%H%M%S')}.txt"
        output.parent.mkdir(parents=True, exist_ok=True)
        click.echo(f"Measuring {name}; the output goes to {output}")
        with output.open("w") as file:  # the exit code does not distinguish a missed target from a wrong result
            subprocess.run([sys.executable, "-m", *PARTS[name].command.split()], cwd=ROOT, stdout=file, check=False)
        if not _record(output):
            failed.append(name)
    if failed:
        raise click.ClickException(f"not recorded: {' '.join(failed)}")


@main.command()
@click.argument("output", type=click.Path(exists=True, dir_okay=False, path_type=Path))
def record(output: Path) -> None:
    """Record the saved OUTPUT of a benchmark."""
    if not _record(output):
        sys.exit(1)


@main.command()
def pages() -> None:
    """Generate the tables again from the recorded results."""
    _publish({})


@main.command()
def check() -> None:
    """Fail unless all parts have been measured on this release."""
    if outdated := outdated_parts(read_results(RESULTS_FILE), __version__):
        raise click.ClickException(f"not measured on {__version__}: {' '.join(outdated)}; run `make figures`")


if __name__ == "__main__":
    main()
