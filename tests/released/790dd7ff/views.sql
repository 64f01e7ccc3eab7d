REFRESH MATERIALIZED VIEW monthly;
REFRESH MATERIALIZED VIEW kept;
SELECT id, count(*), sum(total), min(time), max(time) FROM daily GROUP BY 1 ORDER BY 1;
SELECT * FROM monthly ORDER BY time;
SELECT id, count(*), sum(peak), min(time), max(time) FROM kept GROUP BY 1 ORDER BY 1;
SELECT count(*) FROM wells;
SELECT * FROM air;
SELECT * FROM air__hourly;
