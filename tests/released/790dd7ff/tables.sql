DESC pumps;
SELECT * FROM pumps ORDER BY time;
SELECT * FROM "°C" ORDER BY time;
SELECT id, count(*), max(kwh) FROM meters GROUP BY id ORDER BY id;
SELECT depot, id, count(*), sum(fuel), sum(trips), last(note), max(time) FROM trucks GROUP BY 1, 2 ORDER BY 1, 2;
SELECT * FROM trucks WHERE id IN ('t3', 't5', 't8') ORDER BY id, time;
LIST PRIVILEGES OF USER analyst;
