"""Log handlers that tolerate a stalled reader, and files that another program rotates."""

from __future__ import annotations

import logging
import os
import select
import threading
from collections import deque
from logging.handlers import RotatingFileHandler, TimedRotatingFileHandler

from iotdb_cluster.common.limits import MIB

QUEUED_BYTES_MAX = MIB
FLUSH_S_MAX = 2  # how long an exiting process waits for the reader


class QueuedOutputHandler(logging.Handler):
    """Writes records to a pipe, socket or terminal on a thread, so that its reader cannot block the node.

    While the queue is full, records are dropped. The next one that fits is preceded by their number.
    """

    def __init__(self, descriptor: int) -> None:
        super().__init__()
        self._descriptor = descriptor
        self._changed = threading.Condition()
        self._lines: deque[bytes] = deque()  # the first stays here while it is written
        self._queued_bytes = 0
        self._dropped_count = 0
        self._is_closed = False
        threading.Thread(target=self._write_lines, name="log output", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        try:
            line = self._encode(record)
        except Exception:
            self.handleError(record)
            return

        with self._changed:
            if self._is_closed or self._queued_bytes + len(line) > QUEUED_BYTES_MAX:
                self._dropped_count += 1
                return
            if self._dropped_count:
                text = f"{self._dropped_count} records are only in log_all.log, because this output was not read"
                line = self._encode(logging.LogRecord(__name__, logging.WARNING, __file__, 0, text, (), None)) + line
                self._dropped_count = 0
            self._lines.append(line)
            self._queued_bytes += len(line)
            self._changed.notify_all()

    def flush(self) -> None:
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or not self._lines, FLUSH_S_MAX)

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        super().close()

    def _encode(self, record: logging.LogRecord) -> bytes:
        return f"{self.format(record)}\n".encode(errors="backslashreplace")

    def _write_lines(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._is_closed or self._lines)
                if self._is_closed:
                    return
                line = self._lines[0]

            is_written = self._write(line)
            with self._changed:
                self._queued_bytes -= len(self._lines.popleft())
                self._dropped_count += not is_written
                self._changed.notify_all()

    def _write(self, line: bytes) -> bool:
        """Write a whole line. Return False if the output has no reader."""
        while line:
            try:
                line = line[os.write(self._descriptor, line) :]  # a blocked `sys.stdout` would prevent the exit
            except BlockingIOError:
                select.select([], [self._descriptor], [])
            except OSError:
                return False
        return True


class _ReopeningHandler(logging.FileHandler):
    """Opens its file again if another program, such as logrotate, has renamed or deleted it."""

    def emit(self, record: logging.LogRecord) -> None:
        try:
            if self.stream is not None and self._has_moved(self.stream.fileno()):
                moved = self.setStream(open(self.baseFilename, "a", encoding=self.encoding))  # noqa: SIM115
                if moved is not None:
                    moved.close()
        except OSError:
            self.handleError(record)  # the record still goes to the old file
        super().emit(record)

    def _has_moved(self, descriptor: int) -> bool:
        try:
            return not os.path.samestat(os.stat(self.baseFilename), os.fstat(descriptor))
        except FileNotFoundError:
            return True


class DailyFileHandler(_ReopeningHandler, TimedRotatingFileHandler):
    """A log file that is rotated by time, or by another program."""


class SizedFileHandler(_ReopeningHandler, RotatingFileHandler):
    """A log file that is rotated by size, or by another program."""
