"""The step that changes the sources of generated views with joins."""

from __future__ import annotations

from random import Random

from tests.installation.installation import Installation
from tests.installation.joined_views import operator_of
from tests.installation.joining.histories import change_park, set_up
from tests.installation.joining.park import Park
from tests.installation.steps.registry import step
from tests.installation.steps.side_tables import BOTH_ENDS
from tests.installation.steps.undo import READERS, STEADY
from tests.installation.subjects import Subject


@step(2, changes=Subject.SIDE_TABLES | Subject.UNDO, needs=STEADY | READERS | BOTH_ENDS, needs_upgrade=True)
async def change_joined_tables(installation: Installation, rng: Random) -> None:
    defined = installation.defined
    if defined.park is None:
        defined.park = Park("cold")
        await set_up(operator_of(installation, defined.park), rng)
        await installation.edge.execute("FLUSH LINK up")  # the center keeps the first names
    for _ in range(rng.randint(1, 3)):
        await change_park(operator_of(installation, defined.park), rng)
