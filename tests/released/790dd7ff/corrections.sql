REFRESH MATERIALIZED VIEW energy;
SELECT id, count(*), count(kwh), sum(kwh), min(time), max(time) FROM energy GROUP BY 1 ORDER BY 1;
SELECT id, count(*), count(rpm), sum(rpm), sum(kwh) FROM pumps GROUP BY 1 ORDER BY 1;
SELECT * FROM pumps WHERE id = 'p3' ORDER BY time;
DESC pumps;
SELECT truck, count(COLUMNS('s.*')), sum(COLUMNS('s.*')) FROM bus GROUP BY truck ORDER BY truck;
SELECT * FROM bus ORDER BY time LIMIT 24;
SELECT station, text, count(*), count(DISTINCT serial), min(serial), max(serial) FROM log WHERE text LIKE '%7' GROUP BY 1, 2 ORDER BY 1, 2;
SELECT station, count(*), sum(length(text)), sum(length(serial)), last(text) FROM log GROUP BY 1 ORDER BY 1;
