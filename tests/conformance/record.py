"""Sends the statements of transcripts to another server, and writes new transcripts with its results.

    .venv-client/bin/python -m tests.conformance.record HOST:PORT DIRECTORY FILE...

The server must be empty and disposable: the statements create and drop databases and users. To see where this
project differs from it, replay the new files on an empty node, in the same order, with `tests.support.replay`.
"""

import argparse
from collections.abc import Iterator
from pathlib import Path

from tests.support.replay import TranscriptSession, cases

ERROR_MODES = {"refused", "superset"}


def recorded_lines(host: str, port: int, path: Path) -> Iterator[str]:
    peer = TranscriptSession(host, port, {})
    for case in cases(path):
        if case.session is not None:
            peer.close()
            peer = TranscriptSession(host, port, case.session)
            yield " ".join(["@session", *map("=".join, case.session.items())])
        result = peer.run_sql(case.statement)
        modes = case.modes if result[0].startswith("error ") else case.modes - ERROR_MODES
        yield from (f"@{mode}" for mode in sorted(modes))
        yield f"> {case.statement}"
        yield from (" ".join(line.splitlines()) for line in result)
    peer.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("address", metavar="HOST:PORT")
    parser.add_argument("directory", type=Path)
    parser.add_argument("files", type=Path, nargs="+", metavar="FILE")
    options = parser.parse_args()
    host, _, port = options.address.rpartition(":")
    options.directory.mkdir(parents=True, exist_ok=True)
    for path in options.files:
        lines = list(recorded_lines(host, int(port), path))
        (options.directory / path.name).write_text("\n".join(lines) + "\n", encoding="utf-8")
        print(f"{path.name}: {sum(line.startswith('> ') for line in lines)} statements", flush=True)


if __name__ == "__main__":
    main()
