"""The units of time, and their spellings in intervals, `date_trunc` and EXTRACT."""

from iotdb_cluster.common.time_units import HOUR_US, MINUTE_US, SECOND_US

MONTH_DAYS = 30  # where an interval needs a fixed length

UNIT_MICROS = {"microsecond": 1, "millisecond": 1_000, "second": SECOND_US, "minute": MINUTE_US, "hour": HOUR_US}
UNIT_DAYS = {"day": 1, "week": 7}
UNIT_MONTHS = {"month": 1, "quarter": 3, "year": 12, "decade": 120, "century": 1_200, "millennium": 12_000}
_SPELLINGS = {
    "microsecond": "microseconds us usec usecs usecond useconds",
    "millisecond": "milliseconds ms msec msecs msecond mseconds",
    "second": "seconds s sec secs",
    "minute": "minutes m min mins",
    "hour": "hours h hr hrs",
    "day": "days d",
    "week": "weeks w",
    "month": "months mon mons",
    "quarter": "quarters qtr",
    "year": "years y yr yrs",
    "decade": "decades dec decs",
    "century": "centuries c cent",
    "millennium": "millennia millenniums mil mils",
}
UNITS = {spelling: unit for unit, spellings in _SPELLINGS.items() for spelling in (unit, *spellings.split())}
