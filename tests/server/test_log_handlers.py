"""Logging continues when its reader stalls or its file is renamed."""

import logging
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from iotdb_cluster.server.log_handlers import DailyFileHandler, QueuedOutputHandler, SizedFileHandler
from tests.support.processes import ROOT

RECORDS = 3_000
FLOOD = f"""
import logging, pathlib, sys
from iotdb_cluster.server import log_handlers, logs
log_handlers.FLUSH_S_MAX = 0.1
logs.start_logging(pathlib.Path(sys.argv[1]), {{}})
for number in range({RECORDS}):
    logging.info("%01000d", number)
"""


def log(handler: logging.Handler, message: str) -> None:
    handler.handle(logging.makeLogRecord({"msg": message}))


def test_a_process_logs_and_exits_although_its_output_is_not_read(tmp_path: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", FLOOD, tmp_path], stdout=subprocess.PIPE, cwd=ROOT) as process:
        assert process.wait(60) == 0
    assert len((tmp_path / "log_all.log").read_text().splitlines()) == RECORDS


@pytest.mark.parametrize("blocks", [True, False])
def test_a_reader_that_resumes_learns_how_many_records_it_missed(blocks: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("iotdb_cluster.server.log_handlers.FLUSH_S_MAX", 60)
    reader, writer = os.pipe()
    os.set_blocking(writer, blocks)
    with open(reader) as output, ThreadPoolExecutor(1) as pool:
        with open(writer, "w"), closing(QueuedOutputHandler(writer)) as handler:
            for number in range(RECORDS):
                log(handler, f"{number:01000}")
            reading = pool.submit(output.read)
            handler.flush()
            log(handler, str(RECORDS))
            handler.flush()
        text = reading.result()
    numbers = [int(line) for line in text.splitlines() if line.isdigit()]
    assert numbers == sorted(set(numbers))
    assert sum(map(int, re.findall(r"\n(\d+) records are only", text))) == RECORDS + 1 - len(numbers) > 0


@pytest.mark.parametrize("is_created", [False, True])
@pytest.mark.parametrize("kind", [DailyFileHandler, SizedFileHandler])
def test_a_renamed_file_is_replaced(kind: type[logging.FileHandler], is_created: bool, tmp_path: Path) -> None:
    path = tmp_path / "node.log"
    with closing(kind(path, delay=True)) as handler:
        log(handler, "before")
        rotated = path.rename(tmp_path / "node.log.old")
        if is_created:
            path.touch()
        log(handler, "after")
    assert (rotated.read_text(), path.read_text()) == ("before\n", "after\n")


def test_a_file_still_rotates_by_itself(tmp_path: Path) -> None:
    with closing(SizedFileHandler(tmp_path / "audit", maxBytes=10, backupCount=1, delay=True)) as handler:
        for message in "first", "second", "third":
            log(handler, message)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"audit": "third\n", "audit.1": "second\n"}
