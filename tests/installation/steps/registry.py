"""Declares steps, and decides which of them can overlap."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from random import Random

from tests.installation.installation import Installation
from tests.installation.subjects import REASONS, Subject

Action = Callable[[Installation, Random], Awaitable[None]]


@dataclass(frozen=True)
class Step:
    action: Action
    weight: float
    changes: Subject
    needs: Subject
    nodes_min: int
    is_simulated: bool  # it needs `Cluster.machines`, which real processes lack
    needs_upgrade: bool  # it cannot run while a node has the previous release

    def conflict(self, other: Step) -> str:
        """Return why the two steps cannot overlap, or an empty string."""
        shared = self.changes & (other.changes | other.needs) | other.changes & self.needs
        return next((REASONS[subject] for subject in shared), "")


STEPS: dict[str, Step] = {}


def step(
    weight: float = 1,
    *,
    changes: Subject = Subject.NONE,
    needs: Subject = Subject.NONE,
    nodes_min: int = 1,
    is_simulated: bool = False,
    needs_upgrade: bool = False,
) -> Callable[[Action], Action]:
    """Declare a step, which has the name of its function."""

    def declare(action: Action) -> Action:
        STEPS[action.__name__] = Step(action, weight, changes, needs, nodes_min, is_simulated, needs_upgrade)
        return action

    return declare
