SELECT * FROM hourly ORDER BY 1, 2;
SELECT * FROM busy ORDER BY 1, 2;
SELECT truck, count(COLUMNS('s.*')), sum(COLUMNS('s.*')) FROM bus GROUP BY truck ORDER BY truck;
SELECT * FROM bus ORDER BY time DESC LIMIT 24;
