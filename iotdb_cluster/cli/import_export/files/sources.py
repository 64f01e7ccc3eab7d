"""Reads the text of an input file: decompressed, decoded to UTF-8 and translated to standard CSV quoting."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import os
import re
import tempfile
import weakref
import zlib
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import IO, Any, cast

import numpy as np
import zstandard

from iotdb_cluster.cli.import_export.files.options import DataFileError, Options

_ESCAPED = rb'(?>[^,\\\r\n]|\\[,\\rn"])'
_FIELD = rb'(?:"' + _ESCAPED + rb'++(?<=")|root\.' + _ESCAPED + rb'*+|(?![ \t]*+")(?>[^,\\\r\n]|\\,)*+)'
_LINES = re.compile(rb'(?>(?!"-?\d[\d:.TZ+-]*",)' + _FIELD + rb"(?>," + _FIELD + rb")*+\r?\n)*+")
_LONE_QUOTE = re.compile(rb'"(?<=[^,"\\\r\n]")[^,"\r\n]')  # standard CSV would double it
_LEADING_QUOTE = re.compile(rb',""[^,"\r\n]')
_SPECIAL_FIELD = re.compile(rb'(?<![^,\n])(?!"[^"\\,\r\n]*+"(?:[,\r\n]|\Z))(?=[^,\r\n]*?["\\])(?>[^,\\\r\n]|\\.?)++')
_ESCAPE = re.compile(rb'\\([,\\rn"])')
_CONTROLS = {b"r": b"\r", b"n": b"\n"}

SAMPLE_BYTES = 1 << 20
# What the decompressors raise for a corrupt or truncated file.
READ_ERRORS = (OSError, EOFError, zlib.error, lzma.LZMAError, zstandard.ZstdError)
_UNDECODABLE = "\udc00"  # a lone surrogate, which valid text never contains
_BACKSLASHED = re.compile(rb'\\(["\\])')
_BACKSLASH_STYLE = re.compile(rb'[^"\\,;\t|\r\n]\\"[^",;\t|\r\n]')


def has_iotdb_escapes(lines: bytes) -> bool:
    r"""Return whether the lines contain something that is typical of Apache IoTDB's CSV and not of standard CSV.

    Its export tool ends lines with CRLF. In other files, `\n` or `\\` is more likely part of a Windows path.
    """
    if b"\\," in lines or _LONE_QUOTE.search(lines):
        return True
    return lines.endswith(b"\r\n") and (b"\\" in lines or _LEADING_QUOTE.search(lines) is not None)


def is_iotdb_csv(chunks: Iterable[bytes]) -> bool:
    r"""Return whether all complete lines are valid in Apache IoTDB's CSV dialect. Each chunk must start a line.

    IoTDB's export tool puts quotes around a string but does not escape the quotes inside. It writes commas, line breaks
    and backslashes as `\,`, `\n`, `\r` and `\\`. So `"a\,b"` is valid in both dialects, with different meanings. Our
    own export quotes the time of every row that contains a backslash, which IoTDB never does; that tells the two apart.
    """
    commas = None
    for chunk in chunks:
        chunk = chunk[: chunk.rfind(b"\n") + 1]
        if not _LINES.fullmatch(chunk):
            return False
        for line in chunk.splitlines():
            # In standard CSV, a field that ends in a backslash would be joined to the next one.
            if commas is None or b"\\," in line:
                count = _ESCAPE.sub(b"", line).count(b",")
                commas = count if commas is None else commas
                if count != commas:
                    return False
    return commas is not None


def to_standard_csv(lines: bytes) -> bytes:
    """Translate complete lines from Apache IoTDB's CSV dialect to standard CSV."""
    return _SPECIAL_FIELD.sub(_standard_field, lines)


def _standard_field(match: re.Match[bytes]) -> bytes:
    field = match[0]
    if len(field) > 1 and field[:1] == field[-1:] == b'"':
        field = field[1:-1]
    text = _ESCAPE.sub(lambda escape: _CONTROLS.get(escape[1], escape[1]), field)
    return b'"' + text.replace(b'"', b'""') + b'"'


class TemporaryCopy:
    """A temporary file that is removed when this object is no longer referenced, or at exit."""

    def __init__(self) -> None:
        descriptor, name = tempfile.mkstemp(prefix="iotdb-import-")
        os.close(descriptor)
        self.path = Path(name)
        weakref.finalize(self, self.path.unlink, missing_ok=True)


@dataclass(frozen=True, slots=True)
class InputSource:
    """One table to read: a file, or one sheet of a workbook. `name` is what the user called the file."""

    path: Path
    name: str
    sheet: str = ""  # only set if the workbook has several
    stdin: TemporaryCopy | None = None  # a file is read more than once, so piped input is copied

    @property
    def title(self) -> str:
        return f"{self.name} [{self.sheet}]" if self.sheet else self.name

    @property
    def file_name(self) -> str:
        """The base of the names of the files that an import writes next to its input."""
        name = "stdin" if self.stdin else self.path.name
        return f"{name}.{self.sheet.replace(os.sep, '_')}" if self.sheet else name

    @property
    def size(self) -> int:
        return self.path.stat().st_size


def open_decompressed(path: Path) -> tuple[IO[bytes], IO[bytes]]:
    """Open a possibly compressed file. Return the decompressed stream and the raw file, whose offset shows progress."""
    raw = path.open("rb")
    head = raw.read(6)
    raw.seek(0)
    if head.startswith(b"\x1f\x8b"):
        return cast(IO[bytes], gzip.GzipFile(fileobj=raw)), raw
    if head.startswith(b"\x28\xb5\x2f\xfd"):
        reader = zstandard.ZstdDecompressor().stream_reader(raw, read_across_frames=True)
        return io.BufferedReader(cast(Any, reader), 1 << 20), raw
    if head.startswith(b"BZh"):
        return cast(IO[bytes], bz2.BZ2File(raw)), raw
    if head.startswith(b"\xfd7zXZ"):
        return cast(IO[bytes], lzma.LZMAFile(raw)), raw
    if head.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0")):
        raw.close()
        raise DataFileError(
            "this is a zip archive or a workbook in another format: unpack it, or save it as .xlsx or CSV"
        )
    return raw, raw


class CsvQuoting(Enum):
    """How special characters inside a field are written."""

    STANDARD = auto()  # RFC 4180
    BACKSLASH = auto()  # the same, but a quote is \"
    IOTDB = auto()  # see `is_iotdb_csv`


@dataclass(frozen=True, slots=True)
class TextCoding:
    """The character encoding and the quoting style of a text file."""

    encoding: str
    quoting: CsvQuoting = CsvQuoting.STANDARD


class TextReader:
    """Reads the text of a file as UTF-8 with standard quoting."""

    def __init__(self, path: Path, coding: TextCoding) -> None:
        encoding = coding.encoding
        self._quoting = coding.quoting
        self._pending = b""
        self.at_end = False
        self._stream, self._raw = open_decompressed(path)
        self._path = path
        self._is_at_start = True
        self.encoding = encoding
        if encoding == "utf-8-sig":
            self._stream.read(3)
        is_utf8 = encoding in ("utf-8", "utf-8-sig")
        self._text = None if is_utf8 else io.TextIOWrapper(self._stream, encoding, newline="")

    def read(self, count: int) -> bytes:
        """Read about `count` bytes of text, and set `at_end` if they are the last."""
        if self._quoting is CsvQuoting.STANDARD:
            return self._read(count)
        lines = self.read_lines(count)
        if self._quoting is CsvQuoting.IOTDB:
            return to_standard_csv(lines)
        return _BACKSLASHED.sub(lambda escape: b'""' if escape[1] == b'"' else b"\\", lines)

    def read_lines(self, count: int) -> bytes:
        """Like `read`, but return complete lines only (possibly none), and do not translate the quoting."""
        data = self._pending + self._read(count)
        end = len(data) if self.at_end else data.rfind(b"\n") + 1 or data.rfind(b"\r") + 1
        self._pending = data[end:]
        return data[:end]

    def _read(self, count: int) -> bytes:
        if self._text is None:
            data = self._stream.read(count)
            self.at_end = len(data) < count
            return data
        try:
            text = self._text.read(count)
            self.at_end = len(text) < count
            if self._is_at_start:  # codecs that name the byte order, such as utf-16-le, keep the mark
                text = text.removeprefix("\ufeff")
                self._is_at_start = False
            return text.encode()
        except UnicodeError:
            raise _encoding_error(self._path, self.encoding) from None

    @property
    def raw_bytes(self) -> int:
        """The number of bytes read from the file so far, before decompression."""
        return self._raw.tell()

    def close(self) -> None:
        self._stream.close()
        self._raw.close()


def utf8_copy(path: Path, requested: str | None) -> TemporaryCopy | None:
    """Return a copy of a file in UTF-8, or None if the file needs no conversion."""
    encoding = encoding_name(path, requested)
    if encoding.startswith("utf-8"):
        return None
    copy = TemporaryCopy()
    with copy.path.open("wb") as output:
        output.writelines(line_chunks(path, encoding))
    return copy


def detect_coding(path: Path, options: Options) -> TextCoding:
    """Return the encoding, and detect the quoting unless an option gives it."""
    encoding = checked_encoding(path, options.encoding)
    if options.quoting is not None:
        return TextCoding(encoding, CsvQuoting.IOTDB if options.quoting == "iotdb" else CsvQuoting.STANDARD)
    with closing(TextReader(path, TextCoding(encoding))) as reader:
        sample = reader.read(SAMPLE_BYTES)
    if (
        sample.startswith(b"Time,")
        and any(map(has_iotdb_escapes, line_chunks(path, encoding)))
        and is_iotdb_csv(line_chunks(path, encoding))
    ):
        return TextCoding(encoding, CsvQuoting.IOTDB)
    return TextCoding(encoding, CsvQuoting.BACKSLASH if has_backslash_style(sample) else CsvQuoting.STANDARD)


def line_chunks(path: Path, encoding: str) -> Iterator[bytes]:
    """Yield the text of a file as UTF-8, in chunks of complete lines."""
    with closing(TextReader(path, TextCoding(encoding))) as reader:
        while not reader.at_end:
            yield reader.read_lines(SAMPLE_BYTES)


def read_text(path: Path, encoding: str | None = None) -> str:
    """Return a file's text without a byte order mark. Raise `DataFileError` if it has another encoding."""
    return b"".join(line_chunks(path, checked_encoding(path, encoding))).decode()


def count_byte(data: bytes, byte: bytes) -> int:
    """Count the occurrences of one byte, several times faster than `bytes.count`."""
    return int(np.count_nonzero(np.frombuffer(data, np.uint8) == byte[0]))


def has_backslash_style(data: bytes) -> bool:
    """Return whether the text escapes quotes inside fields with a backslash."""
    return b"\\" in data and b'\\"' in data and _BACKSLASH_STYLE.search(data) is not None


def encoding_name(path: Path, requested: str | None) -> str:
    """Return the codec for a file: the requested one, or UTF-8. Raise `DataFileError` if its start contradicts that."""
    try:
        name = codecs.lookup(requested or "utf-8").name.removesuffix("-sig")
        "a".encode(name)  # fails for codecs that are not for text, such as base64
    except LookupError, UnicodeError:
        raise DataFileError(f"--encoding {requested}: unknown encoding") from None
    stream, raw = open_decompressed(path)
    with stream, raw:
        head = stream.read(4)
    if head.startswith(codecs.BOM_UTF8):
        if name != "utf-8":
            raise DataFileError(f"{path.name}, line 1: the text starts with UTF-8's byte order mark; omit --encoding")
        return "utf-8-sig"
    # Decoding would not always fail: ASCII in UTF-16 is valid UTF-8, and any byte is valid Latin-1.
    is_wide = 0 in head or head.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    if is_wide and not name.startswith(("utf-16", "utf-32")):
        raise DataFileError(
            f"{path.name}, line 1: the text is not {name.upper()}; specify its encoding, such as --encoding utf-16, "
            "or utf-16-le if it has no byte order mark"
        )
    return name


def checked_encoding(path: Path, requested: str | None) -> str:
    """Return `encoding_name`, after checking all of a UTF-8 file, because `TextReader` passes that on undecoded."""
    name = encoding_name(path, requested)
    if name.startswith("utf-8") and not _is_utf8(path):
        raise _encoding_error(path, "utf-8")
    return name


def check_utf8(path: Path, lines: bytes) -> None:
    """Raise `DataFileError` unless these complete lines of a file are UTF-8."""
    try:
        lines.decode()
    except UnicodeDecodeError:
        raise _encoding_error(path, "utf-8") from None


def _is_utf8(path: Path) -> bool:
    decoder = codecs.getincrementaldecoder("utf-8")()
    stream, raw = open_decompressed(path)
    with stream, raw:
        try:
            while chunk := stream.read(SAMPLE_BYTES):
                if not chunk.isascii() or decoder.getstate()[0]:
                    decoder.decode(chunk)
            decoder.decode(b"", final=True)
        except UnicodeDecodeError:
            return False
    return True


def _encoding_error(path: Path, encoding: str) -> DataFileError:
    """Return the error for a file that cannot be decoded, with the number of the first such line."""
    codecs.register_error("import_mark", lambda error: (_UNDECODABLE, cast(UnicodeDecodeError, error).end))
    line = 1
    stream, raw = open_decompressed(path)
    # UTF-16 without a byte order mark fails at once, whatever the error handler.
    with raw, io.TextIOWrapper(stream, encoding, "import_mark") as text, suppress(UnicodeError):
        while chunk := text.read(SAMPLE_BYTES):
            valid, mark, _ = chunk.partition(_UNDECODABLE)
            line += valid.count("\n")
            if mark:
                break
    return DataFileError(
        f"{path.name}, line {line}: the text is not {encoding.upper()}; specify its encoding, such as "
        "--encoding cp1252 (Western Europe), cp1250 (Central Europe), cp1251 (Cyrillic), gb18030 or shift_jis"
    )
