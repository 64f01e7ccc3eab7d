"""Extracts example programs from the documentation, each with the output block that follows it."""

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
PORT = 55560  # the port that the examples use
_LINES = r"((?:(?!```).)*)"
BLOCKS = re.compile(rf"^```(\w+)\n{_LINES}^```\n\n```\n{_LINES}^```$", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Program:
    """An example program and its expected output. `location` names the document and the language."""

    location: str
    text: str
    expected_output: str


def programs(language: str, port: int, *documents: str) -> list[Program]:
    """Return the documents' programs in one language, changed to connect to `port`."""
    examples = []
    for name in documents:
        for kind, text, output in BLOCKS.findall((ROOT / name).read_text()):
            if kind == language:
                examples.append(Program(f"{name}, {kind}", text.replace(str(PORT), str(port)), output))
    assert examples, f"no program in {language}"
    return examples
