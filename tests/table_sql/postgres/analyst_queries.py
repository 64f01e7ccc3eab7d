"""Queries with times, intervals, ordered aggregates and grouping sets, for the comparison with PostgreSQL."""

LOCAL = "(time AT TIME ZONE 'Asia/Kathmandu')"
MIXED = "make_interval(0, n - 7, 0, 3 - id % 7, n, 0, power)"
TIMES = ("time", "seen", "due", LOCAL, "(time + interval '1500 us')", "timestamptz '2025-11-02 05:30:00.25Z'")
# fmt: off
INTERVALS = (
    "1 day", "-1 mon 2 days", "1.5 years 1.55 mons", "1.5 weeks ago", "@ 90 min", "1 02:03:04.5", "-1 day +02:03",
    "1-2", "P1Y2M3DT4H5M6.5S", "60.000s", "1h30m", "0 days 3600.000001 seconds", "0", "123:45", "1:30.5", "2 decades",
)
DATE_FIELDS = ("epoch", "year", "quarter", "month", "week", "day", "dow", "isodow", "doy", "isoyear", "century")
CLOCK_FIELDS = ("hour", "minute", "second", "milliseconds", "us")
UNITS = ("millisecond", "second", "minute", "hour", "day", "week", "month", "quarter", "year", "decade", "century")
TEMPLATES = (
    'YYYY-MM-DD"T"HH24:MI:SS.USOF', "Day, DDth Mon YY HH12 am", "FMDay FMDD FMMonth MONTH dy FMHH:MI:FMMS",
    "IYYY-IW-ID Q WW W D DDD J CC SSSS FF2 TZH:TZM", "yyyy-mm-dd at hh24h",
)
EXPRESSIONS = [
    *([f"interval '{text}'", f"time + '{text}'", f"due - interval '{text}'", f"interval '{text}' * level",
       f"interval '{text}' / 7", f"interval '{text}' < {MIXED}"] for text in INTERVALS),
    *([f"date_trunc('{unit}', {time})" for unit in UNITS] for time in TIMES),
    *([f"extract({name} FROM {time})" for name in DATE_FIELDS + CLOCK_FIELDS * (time != "due")] for time in TIMES),
    *([f"date_part('{name}', {time})" for name in ("epoch", "year", "month", "day", *CLOCK_FIELDS)]
      for time in ("seen", "due", MIXED)),
    *([f"to_char({time}, '{template}')" for template in TEMPLATES] for time in TIMES[1:4]),
    *([f"{time} + {MIXED}", f"{time} - interval '1 mon 1 day'", f"{time} - time", f"{time} - due", f"age({time}, time)",
       f"{time} AT TIME ZONE 'america/new_york'", f"timezone('UTC+2', {time})", f"{time} AT TIME ZONE 'CET'",
       f"{time} AT TIME ZONE interval '-3:30'", f"date_trunc('day', {time}, 'America/Havana')",
       f"date_bin('7 min', {time}, timestamp '2030-01-01')",
       f"date_bin('1.5 ms', {time}, timestamptz '2001-01-01 00:00:00.0007')"] for time in TIMES),
    [f"extract({name} FROM {MIXED})" for name in ("epoch", "year", "month", "day", *CLOCK_FIELDS)],
    [f"extract({name} FROM seen)" for name in ("timezone", "timezone_hour", "timezone_minute")],
    [f"{MIXED}::text", f"-{MIXED}", f"{MIXED} * 0.37", f"{MIXED} / (id + 1)", f"{MIXED} - (seen - time)",
     f"date_trunc('hour', {MIXED})", f"date_trunc('year', {MIXED})", f"{MIXED}::time", f"{MIXED} > seen - time",
     f"to_char({MIXED}, 'YYYY MM DD HH24:MI:SS.MS')", f"rank() OVER (ORDER BY {MIXED})"],
    [f"justify_{name}({MIXED})" for name in ("hours", "days", "interval")],
    ["interval '5' minute", "interval '1.5' day", "interval '14' month", "make_interval(days => n)", "due + n",
     "n + due", "due - '2025-01-01'", "due + time::time", "time::time - seen::time", "time::time + interval '13 h'",
     "time - '2025-03-09'", "time + null"],
    ["to_timestamp(total + level)", "to_timestamp(1741503600.0000005)", "to_timestamp(-1)", "make_date(2024, 2, 29)",
     "make_timestamp(2025, 3, 9, abs(n), 30, 1.5)", "make_timestamptz(2025, 11, 2, abs(n), 30, 0)",
     "make_timestamptz(2025, 1, 1, 0, 0, 0, '+02')"],
    [f"to_timestamp(to_char(seen, '{template}'), '{template}')" for template in
     ("YYYY-MM-DD HH24:MI:SS.US", "YYYYMMDDHH24MISS", "DD Mon YY HH12:MI PM", 'YYYY-MM-DD"T"HH24:MITZH:TZM')],
    ["to_timestamp('2025-03-09 02:30:00.5', 'YYYY-MM-DD HH24:MI:SS.US')", "to_date('1.3.2025', 'DD.MM.YYYY')",
     "to_timestamp('2025-11', 'YYYY-MM-DD HH24:MI')", "to_date('5 March 69', 'DD Month YY')"],
    *([f"to_char({number}, '{template}')" for template in ("999", "990.00", "FM9,999,999.99", "FM000", "9G999D09%")]
      for number in ("n", "total", "level / 30", "total / 7000.0")),
]
TIME_KEYS = (
    *(f"date_trunc('{unit}', time)" for unit in ("hour", "day", "week", "month")),
    *(f"floor(extract(epoch from time)/{width})*{width}" for width in ("86400", "7200.5", "2.592e+06")),
    "to_timestamp(floor(extract(epoch from time) / 3600) * 3600)", "time::date", f"date_trunc('day', {LOCAL})",
    "DATE_TRUNC('hour', time) + INTERVAL '30 minutes' * FLOOR(EXTRACT(MINUTE FROM time) / 30)",
    "DATE_TRUNC('hour', time) + INTERVAL '7 minutes' * FLOOR(EXTRACT(MINUTE FROM time) / 7)",
    "DATE_TRUNC('minute', time) + INTERVAL '5 seconds' * FLOOR(EXTRACT(SECOND FROM time) / 5)",
    "extract(hour FROM time) + 100 * extract(dow FROM time)", "to_char(time, 'YYYY-MM')",
)
AGGREGATES = (
    [f"percentile_{form}({fraction}) WITHIN GROUP (ORDER BY {key})" for form in ("cont", "disc")
     for fraction, key in (("0.95", "level"), ("0.3", "n DESC"), ("0", "temp"), ("0.5", "seen - time"))],
    ["percentile_disc(0.5) WITHIN GROUP (ORDER BY note) FILTER (WHERE ok)", "mode() WITHIN GROUP (ORDER BY n DESC)",
     "string_agg(note, ', ' ORDER BY id DESC)", "string_agg(DISTINCT note, '') FILTER (WHERE ok)"],
    [f"regr_{name}(level, n)" for name in ("slope", "intercept", "r2", "count", "avgx", "avgy", "sxx", "syy", "sxy")],
    ["bool_and(ok)", "bool_or(n > 18)", "every(n > -5)", "sum(seen - time)", "avg(seen - time)", f"max({MIXED})"],
    ["count(*)", "sum(n)", "max(power)"],
)
QUERIES = [
    *(f"SELECT id, {', '.join(expressions)} FROM readings ORDER BY id" for expressions in EXPRESSIONS),
    *(f"SELECT {key}, count(*), max(power) FROM readings {where} GROUP BY 1 ORDER BY 1" for key in TIME_KEYS
      for where in ("", "WHERE n > 0")),
    *(f"SELECT site, meter, grouping(site, meter), {', '.join(calls)} FROM readings GROUP BY {keys} ORDER BY 1, 2, 3"
      for calls in AGGREGATES for keys in ("site, meter", "ROLLUP (site, meter)")),
    "SELECT site, count(*) FROM readings WHERE time < '2000-01-01' GROUP BY GROUPING SETS ((site), (), ()) ORDER BY 1",
    "SELECT site, ok, sum(n) FROM readings GROUP BY CUBE (1, ok) HAVING site IS NULL ORDER BY 1, 2, 3",
    "SELECT DISTINCT ON (site, meter) * FROM readings ORDER BY site, meter, time DESC",
    "SELECT DISTINCT ON (site) site, note FROM readings WHERE time > '2025-03-09' ORDER BY 1, time, id",
    "SELECT DISTINCT ON (ok) ok, id, count(*) OVER () FROM readings ORDER BY ok, n DESC, id LIMIT 2",
    "SELECT DISTINCT ON (site) site, meter FROM readings GROUP BY 1, 2 ORDER BY site, count(*) DESC, meter",
    "SELECT id FROM readings WHERE time::date BETWEEN '2025-03-09' AND '2025-04-05' ORDER BY 1",
    f"SELECT id FROM readings WHERE date_trunc('month', time) = '2025-03-01' AND {LOCAL} > '2025-03-09' ORDER BY 1",
    *(f"SELECT id, count(*) OVER (ORDER BY {key} RANGE BETWEEN '1 day' PRECEDING AND interval '1 h' FOLLOWING) "
      "FROM readings ORDER BY id" for key in ("time", "seen DESC", "due", LOCAL)),
]
# fmt: on
