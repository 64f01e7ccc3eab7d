"""The programs of the documents, with what they print: each code block and the plain block behind it."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PORT = 55560  # to which they connect
_LINES = r"((?:(?!```).)*)"
BLOCKS = re.compile(rf"^```(\w+)\n{_LINES}^```\n\n```\n{_LINES}^```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Program:
    """`where`: document and language, for messages."""

    where: str
    text: str
    prints: str


def programs(language: str, port: int, *documents: str) -> list[Program]:
    """Those in that language, for a server on that port."""
    found = []
    for name in documents:
        for kind, text, prints in BLOCKS.findall((ROOT / name).read_text()):
            if kind == language:
                found.append(Program(f"{name}, {kind}", text.replace(str(PORT), str(port)), prints))
    assert found, f"no program in {language}"
    return found
