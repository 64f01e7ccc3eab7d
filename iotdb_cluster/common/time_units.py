"""The lengths of the fixed units of time. A day has 24 hours here; a local day can be shorter or longer."""

DAY_MINUTES = 1_440
DAY_S = 86_400

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS

SECOND_US = 1_000_000
MINUTE_US = 60 * SECOND_US
HOUR_US = 60 * MINUTE_US
DAY_US = 24 * HOUR_US

DAY_NS = 1_000 * DAY_US
