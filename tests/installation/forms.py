"""How the people of an installation have chosen to set it up. A seed draws this once."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from random import Random

from tests.installation.firmware import Firmware, JsonForm
from tests.installation.grants import ANY, ROW_PRIVILEGES
from tests.installation.times import DAY, MINUTE
from tests.installation.views import ViewForm, draw_daily_view

STAFF = {"engineer": ("SELECT", "CREATE", "ALTER", "DROP"), "clerk": ROW_PRIVILEGES}
# The TTLs of databases. The short one would lose rows of any table.
DEFAULT_TTLS_MS = (None, 30 * MINUTE, 30 * MINUTE, 400 * DAY)


@dataclass(frozen=True)
class Forms:
    holders: Mapping[str, str]  # by user, who gets its grants: "USER acme", or a role
    staff_scope: str
    grants_devices_the_database: bool  # instead of the table
    limits_devices_by_site: bool
    firmware: Mapping[str, Firmware]  # by unit
    json: JsonForm
    daily_view: ViewForm

    @classmethod
    def draw(cls, rng: Random, units: Iterable[str]) -> Forms:
        role_share = rng.choice((0.0, 0.7, 1.0, 1.0))
        holders = {unit: "ROLE devices" if rng.random() < role_share else f"USER {unit}" for unit in units}
        return cls(
            holders | {user: rng.choice((f"USER {user}", f"ROLE {user}_team")) for user in (*STAFF, "acme")},
            staff_scope=rng.choice((ANY, "cold.*")),
            grants_devices_the_database=rng.random() < 0.4,
            limits_devices_by_site=rng.random() < 0.5,
            firmware={unit: Firmware.draw(rng) for unit in holders},
            json=JsonForm.draw(rng),
            daily_view=draw_daily_view(rng),
        )
