SELECT unit, date_bin(1h, time), count(*), sum(temp), min(temp), max(temp), last(starts), first(mode) FROM rooms GROUP BY 1, 2 ORDER BY 1, 2;
