"""The encoding that keeps case-sensitive names distinct, although the translator compares names in lower case.

The PostgreSQL lexer replaces each upper-case letter with a zero byte and its code point, which no query can contain.
Results and errors show the original again.
"""

from __future__ import annotations

import re

_ENCODED = re.compile("\0([0-9a-f]{6})", re.IGNORECASE)


def encode_name(name: str) -> str:
    """Return a form of a name that `str.lower` does not change."""
    if name == name.lower():
        return name
    return "".join(letter if letter == letter.lower() else f"\0{ord(letter):06x}" for letter in name)


def has_encoded_capitals(name: str) -> bool:
    return "\0" in name


def decode_names(text: str) -> str:
    return _ENCODED.sub(lambda letter: chr(int(letter[1], 16)), text).replace("\0", "")
