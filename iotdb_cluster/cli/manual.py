"""`iotdb docs` and `iotdb files` give an installed package the manual and the deployment files of the source tree."""

from __future__ import annotations

import re
from difflib import get_close_matches
from pathlib import Path

import click

_PACKAGE = Path(__file__).parents[1]
_INDEX_ENTRY = re.compile(r"\* \[(?P<title>.+?)\]\((?P<page>\w[^)]*)\.md\)(?P<note>.*)")


def _directory(name: str) -> Path:
    """Return a directory that a wheel has inside the package (see setup.py), and a checkout at its top level."""
    for directory in _PACKAGE / name, _PACKAGE.parent / name:
        if directory.is_dir():
            return directory
    raise click.ClickException(f"this package was built without {name}/: install it from a complete source tree")


def _list_by_topic(index: str) -> str:
    """Format docs/README.md for a terminal. Pages outside docs/ are left out, because a wheel lacks them."""
    lines = []
    for line in index.splitlines():
        if line.startswith("## "):
            lines += ["", line.removeprefix("## ").upper()]
        elif line.startswith("### "):
            lines += ["", line.removeprefix("### ")]
        elif entry := _INDEX_ENTRY.fullmatch(line):
            lines.append(f"  {entry['page']:22} {entry['title']}{entry['note']}")
    return "\n".join(lines).lstrip()


@click.command()
@click.argument("page", required=False)
@click.option("--search", metavar="TEXT", help="Print the lines that contain TEXT, ignoring case.")
def docs(page: str | None, search: str | None) -> None:
    """Show a PAGE of the manual, such as backup or docs/backup.md. Without one, list the pages by topic."""
    root = _directory("docs")
    paths = [*sorted(root.glob("*.md")), *sorted(root.glob("design/*.md"))]
    pages = {str(path.relative_to(root).with_suffix("")): path.read_text(encoding="utf-8") for path in paths}
    if page is not None:
        page = page.partition("#")[0].removeprefix("docs/").removesuffix(".md")
        if page not in pages:
            similar = [name for name in pages if page.lower() in name] or get_close_matches(page, pages)
            suggestion = f" (similar: {', '.join(similar)})" if similar else ""
            raise click.ClickException(
                f"there is no page {page}{suggestion}; "
                "`iotdb docs` lists the pages, and `iotdb docs --search TEXT` searches them"
            )
    selected = {name: text.splitlines() for name, text in pages.items() if (name == page if page else "/" not in name)}
    if search is not None:
        matches = [
            f"{name}:{number}: {line}"
            for name, lines in selected.items()
            for number, line in enumerate(lines, 1)
            if search.casefold() in line.casefold()
        ]
        if not matches:
            raise click.ClickException(f"no line contains {search!r}")
        click.echo("\n".join(matches))
    elif page is not None:
        click.echo_via_pager(pages[page].rstrip())
    else:
        click.echo(_list_by_topic(pages["README"]))


@click.command()
@click.argument("names", nargs=-1, metavar="[NAME]...")
@click.option(
    "--to", "target", type=click.Path(path_type=Path), default=".", help="Directory (default: the current one)."
)
@click.option("--force", is_flag=True, help="Replace files that exist with other contents.")
def files(names: tuple[str, ...], target: Path, force: bool) -> None:
    """Write property files, systemd units, or files for Prometheus and Grafana. Without a NAME, list them."""
    paths = [*sorted(_directory("conf").glob("*.properties")), *sorted(_directory("deploy").iterdir())]
    # The container image is built from a source tree.
    sources = {path.name: path for path in paths if path.name not in ("Dockerfile", "compose.yaml", ".env")}
    if not names:
        click.echo("\n".join(sources))
        return
    if unknown := [name for name in names if name not in sources]:
        raise click.ClickException(f"there is no file {unknown[0]}; choose from {', '.join(sources)}")
    contents = {target / name: sources[name].read_bytes() for name in names}
    try:
        for path, content in contents.items():
            if not force and path.exists() and path.read_bytes() != content:
                raise click.ClickException(f"{path} exists, so nothing was written; --force replaces it")
        target.mkdir(parents=True, exist_ok=True)
        for path, content in contents.items():
            path.write_bytes(content)
            click.echo(f"wrote {path}")
    except OSError as error:
        raise click.ClickException(f"cannot write to {target}: {error.strerror}") from None
