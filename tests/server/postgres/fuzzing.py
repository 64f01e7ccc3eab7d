"""Random changes to valid statements and messages."""

import random
import re

from tests.server.postgres.conversations import CONVERSATIONS
from tests.server.postgres.raw_client import message

STATEMENTS = [step for steps in CONVERSATIONS.values() for step in steps if isinstance(step, str)]
MESSAGES = [step for steps in CONVERSATIONS.values() for step in steps if isinstance(step, bytes)]
_WORD = re.compile(r"'[^']*'|\w+|\S")
_WORDS = sorted({*_WORD.findall(" ".join(STATEMENTS)), '""', "$0", "9" * 30, r"E'\ud800'", r"E'\0\xff'", "١", "$$"})


def mutate_words(text: str, rng: random.Random) -> str:
    words = _WORD.findall(text)
    for _ in range(rng.randrange(3)):
        index = rng.randrange(len(words) + 1)
        words[index : index + rng.randrange(3)] = rng.choices(_WORDS, k=rng.randrange(2))
    return " ".join(words)


def mutate_bytes(data: bytes, rng: random.Random) -> bytes:
    index, size = rng.randrange(len(data) + 1), rng.choice((1, 2, 4))
    replacement = rng.choice((b"", bytes(size), b"\xff" * size, b"\x7f" * size, rng.randbytes(size)))
    return data[:index] + replacement + data[index + size :]


def split_messages(data: bytes) -> list[tuple[str, bytes]]:
    messages = []
    while data:
        end = 1 + int.from_bytes(data[1:5])
        messages.append((chr(data[0]), data[5:end]))
        data = data[end:]
    return messages


def mutate_messages(data: bytes, rng: random.Random) -> bytes:
    """Change the type or body of one message of the extended protocol. The framing stays valid."""
    messages = [item for item in split_messages(data) if item[0] != "Q"]
    index = rng.randrange(len(messages))
    kind, body = messages[index]
    messages[index] = (rng.choice("BCDEHP"), body) if rng.random() < 0.2 else (kind, mutate_bytes(body, rng))
    return b"".join(message(*item) for item in messages)
