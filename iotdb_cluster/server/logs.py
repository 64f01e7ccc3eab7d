"""Sets up a node's logging to the console and to files, which are rotated so that they do not fill the disk."""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

from iotdb_cluster.common.limits import KIB, MIB, STATEMENT_SHOWN_CHARS_MAX
from iotdb_cluster.common.password_masking import without_secrets
from iotdb_cluster.common.terminal import printable
from iotdb_cluster.server.log_handlers import DailyFileHandler, QueuedOutputHandler, SizedFileHandler

DAYS_KEPT = 7
AUDIT_BYTES, AUDIT_FILES_KEPT = 32 * MIB, 10
SLOW_QUERIES, AUDIT = "iotdb_cluster.slow_sql", "iotdb_cluster.audit"
_TEXT = "%(asctime)s [%(threadName)s] %(levelname)s %(name)s:%(lineno)d - %(message)s"
_SHORT_FORMAT = "%(asctime)s %(message)s"
FORMATS = ("text", "json")
MESSAGE_CHARS_MAX = STATEMENT_SHOWN_CHARS_MAX + KIB  # applies separately to a message and its traceback


def _truncate(message: str) -> str:
    extra = len(message) - MESSAGE_CHARS_MAX
    return message if extra <= 0 else f"{message[:MESSAGE_CHARS_MAX]}... ({extra} more characters)"


class TextFormatter(logging.Formatter):
    """Writes each message on one line and indents tracebacks, so that text from a client cannot forge a record."""

    def format(self, record: logging.LogRecord) -> str:
        record.message = printable(_truncate(record.getMessage()))
        record.asctime = self.formatTime(record)
        lines = [self.formatMessage(record)]
        if record.exc_info:
            traceback = _truncate(self.formatException(record.exc_info))
            lines += [f"  {printable(line)}" for line in traceback.split("\n")]
        return without_secrets("\n".join(lines))


class JsonFormatter(logging.Formatter):
    """Formats each record as one line of JSON. Values passed as `extra={"facts": ...}` become top-level keys."""

    def __init__(self, process: int = 0) -> None:
        super().__init__()
        self._process = {"process": process} if process else {}

    def format(self, record: logging.LogRecord) -> str:
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "line": record.lineno,
            "thread": record.threadName,
            **self._process,
            "message": _truncate(record.getMessage()),
            **getattr(record, "facts", {}),
        }
        if record.exc_info:
            line["exception"] = _truncate(self.formatException(record.exc_info))
        text = json.dumps(line, ensure_ascii=False, default=str)
        # JSON may have raw DEL and C1 characters, which a terminal would run.
        return without_secrets(text if text.isprintable() else json.dumps(line, default=str))


def _output_handler() -> logging.Handler:
    """Return the handler for standard output. A file has no reader that could stall, so it needs no queue."""
    if sys.stdout is None or (sys.stdout.seekable() and not sys.stdout.isatty()):
        return logging.StreamHandler(sys.stdout)
    return QueuedOutputHandler(sys.stdout.fileno())


def start_logging(directory: Path, environment: Mapping[str, str], process: int = 0) -> None:
    """Configure logging from IOTDB_LOG_LEVEL and IOTDB_LOG_FORMAT (text or json). Raises OSError or ValueError.

    Supervised processes share a console, so their records carry the number `process`.
    """
    log_format = environment.get("IOTDB_LOG_FORMAT", "text").lower()
    if log_format not in FORMATS:
        raise ValueError(f"IOTDB_LOG_FORMAT={log_format}: expected {' or '.join(FORMATS)}")
    directory.mkdir(parents=True, exist_ok=True)

    def formatter(text: str) -> logging.Formatter:
        return JsonFormatter(process) if log_format == "json" else TextFormatter(text)

    def daily(name: str) -> logging.Handler:
        return DailyFileHandler(directory / name, when="midnight", backupCount=DAYS_KEPT, encoding="utf-8", delay=True)

    root_handlers: list[logging.Handler] = [_output_handler(), daily("log_all.log")]
    for handler in root_handlers:
        handler.setFormatter(formatter(_TEXT.replace("[", f"[process {process}, ") if process else _TEXT))
    logging.basicConfig(level=environment.get("IOTDB_LOG_LEVEL", "INFO").upper(), handlers=root_handlers, force=True)
    slow = daily("log_slow_sql.log")
    slow.setFormatter(formatter(_SHORT_FORMAT))
    logging.getLogger(SLOW_QUERIES).addHandler(slow)
    audit = SizedFileHandler(
        directory / "log_audit.log", maxBytes=AUDIT_BYTES, backupCount=AUDIT_FILES_KEPT, encoding="utf-8", delay=True
    )
    audit.setFormatter(formatter(_SHORT_FORMAT))
    logger = logging.getLogger(AUDIT)
    logger.addHandler(audit)
    logger.setLevel(logging.INFO)
    logger.propagate = False
