"""Random JSON under random rules: each value is in the table, or its message is counted as rejected."""

from __future__ import annotations

import json
import random
from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Any, NamedTuple

import pytest

from tests.server.mqtt.test_rules import T0, Site
from tests.server.mqtt.test_rules import trial as trial
from tests.support.simulated_cluster import Trial

MESSAGES = 30
KEYS = "a", "A", "b", "a.b", "v", "v__double", "id", "time", "value"
# Generated messages are valid JSON within all limits, so there is no other reason to reject them.
REASONS = "same time and tags", "has no time at"


class Members(list[tuple[str, Any]]):
    """A JSON object, which may repeat a key."""


class Leaf(NamedTuple):
    """A JSON scalar, and the cell that it should become."""

    sent: Any
    cell: Any


class Generator:
    """A rule and its messages. Numbers and texts are unique, so each identifies its leaf."""

    def __init__(self, seed: int) -> None:
        self.rng = rng = random.Random(seed)
        self._numbers = count(1_000)
        self.levels = rng.choice(["", "/+", "/#", "/{field}", "/{field#}", "/{rest#}"])
        self.list_path = rng.choice(["", "items", "items", "items.inner"])
        item = f"{self.list_path}." if self.list_path else ""
        self.time = rng.choice(["", "ts", "ts", f"{item}ts"])
        self.tags = rng.choice(["", f"{item}name"])
        self.fields = rng.choice(["", "", self.list_path, f"{item}v, b"])
        options = {"list": self.list_path, "time": self.time, "tags": self.tags, "fields": self.fields}
        self.options = ", ".join(f"{name}='{path}'" for name, path in (options | {"max_columns": 2000}).items() if path)

    def topic(self, number: int) -> str:
        """Return a topic. Two messages share a device, and differ in the last level if there is one."""
        if not self.levels:
            return str(number)
        return f"{number // 2}/{'deep/' * ('#' in self.levels)}level{number % 2}"

    def leaf(self) -> Leaf:
        number = next(self._numbers)
        flag = self.rng.random() < 0.5
        same = [None, flag, -number / 8, f"0{number}", f"text: {number}", 2**60 + number]
        converted = [Leaf(number, float(number)), Leaf(f"{number}.50", number + 0.5), Leaf(str(number), float(number))]
        return self.rng.choice([*map(Leaf, same, same), *converted, Leaf(10**20 + number, str(10**20 + number))])

    def value(self, depth: int) -> Any:
        shape = self.rng.random()
        if not depth or shape < 0.8:
            return self.leaf()
        return self.members(depth - 1) if shape < 0.9 else [self.value(0) for _ in range(self.rng.randint(0, 2))]

    def members(self, depth: int) -> Members:
        return Members((key, self.value(depth)) for key in self.rng.choices(KEYS, k=self.rng.randint(0, 3)))

    def reading(self, lists: list[str], prefix: str = "") -> Members:
        """Return an object with the rule's time and tag if they belong there, and with the remaining lists."""
        members = self.members(1)
        if self.time == f"{prefix}ts" and self.rng.random() < 0.97:
            members.append(("ts", T0 + self.rng.randrange(3)))
        if self.tags == f"{prefix}name":
            members.append(("name", self.rng.choice("wxyz")))
        if lists:
            items = [self.reading(lists[1:], f"{prefix}{lists[0]}.") for _ in range(self.rng.randint(1, 2))]
            members.append((lists[0], items))
        self.rng.shuffle(members)
        return members

    def document(self) -> Any:
        lists = self.list_path.split(".") if self.list_path else []
        return self.rng.choices(
            [self.reading(lists), [self.reading(lists), self.reading(lists)], self.leaf()], [6, 3, 1]
        )[0]

    def keeps(self, path: str) -> bool:
        return not self.fields or any(f"{path}.".startswith(f"{kept}.") for kept in self.fields.split(", "))


def encoded(node: Any) -> str:
    if isinstance(node, Members):
        return "{" + ", ".join(f'"{key}": {encoded(child)}' for key, child in node) + "}"
    if isinstance(node, list):
        return "[" + ", ".join(map(encoded, node)) + "]"
    return json.dumps(node.sent if isinstance(node, Leaf) else node)


def leaves(node: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the path, without positions in lists, and the cell of each leaf that is not null."""
    if isinstance(node, Members):
        occurrences = Counter[str]()
        for key, child in node:
            occurrences[key] += 1
            name = key if occurrences[key] == 1 else f"{key}_{occurrences[key]}"
            yield from leaves(child, f"{path}.{name}" if path else name)
    elif isinstance(node, list):
        for child in node:
            yield from leaves(child, path)
    elif isinstance(node, Leaf) and node.cell is not None:
        yield path, node.cell


def converted(cell: Any) -> Any:
    """Return a cell as an existing column of another type would store it, if there is such a type."""
    if type(cell) is bool:
        return json.dumps(cell)
    return float(cell) if type(cell) is str and cell.startswith("0") else cell


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(8, 24))])
def test_every_value_is_stored_or_counted_as_kept(trial: Trial, seed: int) -> None:
    generator = Generator(seed)
    needs_tag = generator.levels in ("/+", "/#") and not generator.tags  # a missing one is null
    site = Site(trial, ", ".join(filter(None, [generator.options, "tags='absent'" * needs_tag])), generator.levels)
    documents = [generator.document() for _ in range(MESSAGES)]
    errors = [site.publish(generator.topic(n), encoded(document).encode())[0] for n, document in enumerate(documents)]
    assert [error for error in errors if error and not any(reason in error for reason in REASONS)] == []
    status = site.status()
    assert status["kept"] == sum(map(bool, errors)) < MESSAGES * 0.8
    assert (status["stored"] + status["ignored"], status["replaced"]) == (errors.count(""), 0)

    stored = Counter(
        (row["id"], repr(cell))
        for row in site.rows(("time", "name", "rest", generator.tags))
        for name, cell in row.items()
        if name != "id" and "__text" not in name  # a copy of a quoted number
    )
    sent = set()
    for number, (document, error) in enumerate(zip(documents, errors, strict=True)):
        device = generator.topic(number).partition("/")[0]
        for path, cell in leaves(document):
            if not generator.keeps(path):
                continue
            keys = {(device, repr(form)) for form in (cell, cell if generator.list_path else converted(cell))}
            sent |= keys
            copies = sum(stored[key] for key in keys)
            assert error or copies, (path, cell, encoded(document))
            is_inherited = generator.list_path and not path.startswith(f"{generator.list_path}.")
            assert copies <= 1 or is_inherited or type(cell) is bool, (path, cell, encoded(document))
    assert stored.keys() <= sent
