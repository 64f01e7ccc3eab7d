SELECT unit, count(*), sum(temp), sum(door) FROM rooms GROUP BY 1 ORDER BY 1;
SELECT time, unit, end_time, worst FROM warm ORDER BY 1, 2;
