"""Differences between versions, and the list of those that are intended."""

import re
import tomllib
from dataclasses import dataclass
from pathlib import Path

INTENDED = Path(__file__).with_name("intended.toml")
TRUTH = "the true values"  # in place of a release; such a difference cannot be listed
SHOWN_CHARACTERS_MAX = 700


@dataclass(frozen=True)
class Difference:
    """An input for which a release has the outcome `before` and the candidate has the outcome `after`."""

    part: str
    release: str
    input: str
    before: str
    after: str

    def __str__(self) -> str:
        before, after = (outcome[:SHOWN_CHARACTERS_MAX] for outcome in (self.before, self.after))
        return f"{self.part}: {self.input}\n    {self.release}: {before}\n    now: {after}"


@dataclass(frozen=True, eq=False)
class IntendedChange:
    """An entry of intended.toml, which describes the fields."""

    reason: str
    part: str
    input: str
    before: str
    after: str

    def __post_init__(self) -> None:
        if not self.reason.strip():
            raise ValueError(f"the entry for {self.input!r} needs a reason")
        after = re.sub(r"\\\d", "group", self.after)  # a reference to a group is not valid without `before`
        if re.search(self.input, "\0") or any(re.fullmatch(side, "\0") for side in (self.before, after)):
            raise ValueError(f"a pattern of the entry {self.reason!r} matches any text; make it narrower")

    def covers(self, difference: Difference) -> bool:
        # Both outcomes are matched at once, so that `after` can refer to the groups of `before`.
        outcomes = f"(?s)(?:{self.before})\0(?:{self.after})"
        return (
            difference.part == self.part
            and difference.release != TRUTH
            and re.search(self.input, difference.input) is not None
            and re.fullmatch(outcomes, f"{difference.before}\0{difference.after}") is not None
        )


def intended_changes() -> list[IntendedChange]:
    return [IntendedChange(**entry) for entry in tomllib.loads(INTENDED.read_text()).get("change", [])]
