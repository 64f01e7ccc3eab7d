-- One query per line. Each must give PostgreSQL's rows or SQLSTATE, and none may be refused.
-- Untyped parameters follow "USING:", separated by commas.

-- Literals and names
SELECT 1, 2147483648, -2147483648, 9223372036854775808, 1.50, 1e3, 1.5e-3, .5, 5., 'a', NULL, true
SELECT E'\x41\101\u00e4\'\\\ud83d\ude00', $a$ $$ ' $a$, 'a\b', /* a /* nested */ comment */ 1<-2, 2025-03-01, 2*-3
SELECT "Top", top, "TOP" FROM (SELECT 1 AS "Top", 2 AS Top, 3 "TOP") "S"
SELECT 1 AS select, 2 AS from, 3 AS order, 4 AS limit, 5 AS end, 6 AS all, 7 AS user, 8 AS "a""b", 9 AS Größe, 10 AS a$b
SELECT 1 AS "SUM(CASE WHEN a_rather_long_condition THEN another_long_expression ELSE 0 END)"
SELECT n::text, 1::int8, CASE WHEN ok THEN 1 END, CASE WHEN ok THEN 1 ELSE n END, (SELECT max(code) FROM events), (n), -n, +n FROM readings ORDER BY id
SELECT (SELECT * FROM (SELECT 1 AS a) s), EXISTS (SELECT 1), trim(' a'), date '2025-01-01', double precision '1', interval '1h'
SELECT public.readings.id, readings.n FROM public.readings ORDER BY 1 LIMIT 2
SELECT id, -id AS n FROM readings ORDER BY n + 0, id
SELECT id, n FROM readings ORDER BY (2), (1)
SELECT n, count(*) FROM readings GROUP BY (1) ORDER BY 1
VALUES (1, 'a'), (2.5, NULL) ORDER BY column1 DESC
TABLE events ORDER BY event_id
SELECT * FROM (VALUES (1, 2)) v(a)
SELECT time FROM events UNION ALL SELECT '2025-01-01' UNION ALL SELECT NULL ORDER BY 1
SELECT '7' UNION SELECT 10 ORDER BY 1
(SELECT id FROM readings ORDER BY id LIMIT 2) UNION ALL (SELECT id FROM readings ORDER BY id DESC LIMIT 2) ORDER BY 1
SELECT id FROM readings ORDER BY id LIMIT NULL OFFSET 2 * 40
SELECT id FROM readings ORDER BY id OFFSET 1 LIMIT 2

-- Operators
SELECT 2 ^ 3 ^ 2, -2 ^ 2, 2 * 3 ^ 2, 'a' || 1 + 2, 1 + 2 & 6, ~1 + 1, 1 << 31, 7 / -2, -7 % 2, NOT 1 = 2, 1 = 1 IS NULL, -1::text::int
SELECT 'a' || NULL, concat(NULL, NULL), concat(true, 1.50), true || 'x', NULL::bool IS UNKNOWN, 1 ISNULL, 1 NOTNULL
SELECT 'p_1' LIKE 'p\_%', 'px1' LIKE 'p\_%', regexp_like('px1', 'x'), 'a' OPERATOR(pg_catalog.~) '^a$' COLLATE "C", substring('abc' FOR 2)
SELECT id FROM readings WHERE (meter, time) IN (SELECT meter, max(time) FROM readings GROUP BY 1) ORDER BY 1
SELECT (meter, n) NOT IN (SELECT meter, code FROM events), (n, site) > (3, 'north') FROM readings ORDER BY id
SELECT count(*) FROM readings WHERE random() < 1
SELECT count(DISTINCT r) > 50 FROM (SELECT random() AS r FROM readings) s
SELECT count(DISTINCT (site, meter)) FROM readings

-- Numbers
SELECT round(2.5), round(2.5::float8), round(1.005, 2), 0.1 + 0.2 = 0.3, 2.5::float8::int, (-2.5)::int, CAST(16777217 AS float), 2 * 1.5::real
SELECT 1 / 3.0, 100000 / 3.0, 1 / 30000.0, 0 / 5.0, 1e30 / 7, sqrt(2.0), exp(1.0), ln(2.0), log(1000.0), 2.0 ^ 0.5, round(1234.5, -2), log(100)
SELECT 10::float8::text, 1e15::float8::text, 1e-5::float8::text, 1234567::real::text, '-0'::float8::text, 'nan'::float8 > 1, 1e300::float8::numeric
SELECT sum(n) / 2, sum(big), avg(big), avg(n), stddev(n), var_pop(total), sum(n / 3.0), avg(level::numeric) FROM readings
SELECT sum(n), avg(n), avg(n / 3.0), stddev(n), stddev(power), max(odd) FROM readings WHERE id < 0
SELECT site, min(odd), max(odd), sum(odd), count(*) FILTER (WHERE odd > 1e300), round(avg(odd)::numeric, 1) FROM readings GROUP BY 1 ORDER BY 1
SELECT count(*) FROM readings WHERE odd > 1e25
SELECT count(*) FROM (SELECT x FROM (VALUES (1), (1.0), (1.00), (-2)) v(x) GROUP BY x) g
SELECT count(*) FROM (SELECT DISTINCT x FROM (VALUES (1), (1.0), (1.00), (-2)) v(x)) g
SELECT count(*) FROM (SELECT DISTINCT ON (x) x FROM (VALUES (1), (1.0), (1.00), (-2)) v(x)) g
SELECT count(*) FROM (SELECT x FROM (VALUES (1), (1.0), (1.00), (-2)) v(x) GROUP BY ROLLUP (x)) g
SELECT count(*) OVER (PARTITION BY x), rank() OVER (ORDER BY x), x = ANY (ARRAY[1.000, 3]) FROM (VALUES (1), (1.0), (-2), (-10.5)) v(x) ORDER BY x
SELECT count(*) FROM (SELECT 1.0 UNION SELECT 1.00 UNION SELECT 1) u
SELECT 1.50 UNION SELECT 2.0 EXCEPT SELECT 2
SELECT round(level::numeric, 1), count(*) FROM readings GROUP BY 1 ORDER BY 1
SELECT n / 4.0, floor(n / 4.0), sum(power) FROM readings GROUP BY n / 4.0 ORDER BY 1
SELECT CASE WHEN n <> 0 THEN 10 / n END, CASE WHEN n <> 0 THEN 10.0 / n END, CASE WHEN power > 0 THEN ln(power) + 1 / power END FROM readings ORDER BY id
SELECT sum(10 / n) FILTER (WHERE n <> 0), sum(10.0 / n) FILTER (WHERE n <> 0) FROM readings
SELECT id FROM readings WHERE power > 0 AND ln(power) > 3 AND n <> 0 AND 10 / n > 1 ORDER BY 1
SELECT to_char(1234.5, 'FM9,999.00'), to_char(-0.1, '99.99'), to_char(0, 'FM9.9'), to_char(12345, '999'), to_char(7, '000')
SELECT (SELECT max(r.n + code) FROM events) FROM readings r ORDER BY id
SELECT site || meter, percentile_cont(0.5) WITHIN GROUP (ORDER BY 1 / power) FILTER (WHERE power * 2 > 0) FROM readings GROUP BY 1 ORDER BY 1
SELECT rank() OVER (PARTITION BY site || meter ORDER BY power * 2) FROM readings ORDER BY id
SELECT count(*) FROM readings WHERE n / 0 > 1 LIMIT 0
SELECT DISTINCT round((power * 2)::numeric, 1) AS p FROM readings ORDER BY p DESC LIMIT 5
SELECT site, round((sum(power) / 4)::numeric, 1) AS p FROM readings GROUP BY 1 ORDER BY p, 1
SELECT mode() WITHIN GROUP (ORDER BY x)::float8 FROM (VALUES (1.0), (1), (1.00), (2), (2)) v(x)
SELECT percentile_disc(0.5) WITHIN GROUP (ORDER BY y) FROM (VALUES (1.0, 1), (1, 2), (1.00, 3)) v(x, y) GROUP BY x
SELECT least(0.0, 0), greatest(1, NULL, 1.00), least(NULL::numeric, NULL)

-- Times
SELECT coalesce(seen, timestamp '2025-01-01 00:00:00.0005') FROM readings ORDER BY id
SELECT extract(dow FROM date '2025-03-02'), extract(second FROM t), extract(ms FROM t), extract(minute FROM t) / 30, t::text, t::timestamp, t + '1 day' FROM (SELECT timestamptz '2025-03-08 08:45:10.5') s(t)
SELECT count(*) FROM readings WHERE time >= '2025-03-02T08:45:00.0004Z' AND time < '20250303' OR time <> '2025-03-02 08:45:00.0001Z' AND n = 1
SELECT count(*) FROM readings WHERE time > '-infinity' AND time < 'infinity' AND time::time BETWEEN '06:00' AND '18:00'
SELECT 'now'::timestamptz = now(), 'today'::date = current_date, 'tomorrow'::date - 'yesterday'::date, 'epoch'::timestamptz
SELECT date 'March 9, 2025', timestamp '9 Mar 2025 1:05 PM', date '03/09/2025', timestamptz '2025-03-09 24:00', timestamptz '2025-03-09 10:00 +0530'

-- Parameters
SELECT $1, $2::int + 1, $3 + 1.5, upper($4) USING: a,2,0.25,x
SELECT id FROM readings WHERE time >= $1 AND site = $2 AND power > $3 AND ok = $4 AND due < $5 ORDER BY id LIMIT $6 OFFSET $7 USING: 2025-01-01,north,2.5,t,2026-01-01,5,1
SELECT id FROM readings WHERE meter = ANY ($1) AND n IN ($2, $3) OR note LIKE '%' || $4 OR note ~ $5 ORDER BY id USING: {m1},1,2,1,^G
SELECT date_trunc($1, time), date_bin($2, time, $3), time AT TIME ZONE $4, time - $5::interval, to_char(time, $6) FROM readings ORDER BY id USING: day,1 hour,2000-01-01,UTC,1 day,YYYY
SELECT round(level::numeric, $1), left(note, $2), lag(n, $3) OVER (ORDER BY id), coalesce(n, $4), sum(n) OVER (ORDER BY id ROWS $5 PRECEDING) FROM readings ORDER BY id USING: 1,2,1,0,3
SELECT count(*), percentile_cont($3) WITHIN GROUP (ORDER BY power) FROM readings WHERE ($1::text IS NULL OR site = $1) AND time < now() + ($2 || ' years')::interval USING: north,100,0.5
SELECT id FROM readings WHERE n = $1 USING: one

-- Errors
SELECT 1 / 0
SELECT power / (n - n) FROM readings
SELECT sum(n / 0.0) FROM readings
SELECT n % 0.0 FROM readings
SELECT big + big FROM readings
SELECT count(*) FROM readings WHERE sqrt(power - 1000) > 1
SELECT power * 1e308 FROM readings
SELECT ln(power - power) FROM readings
SELECT odd::int FROM readings
SELECT note::int FROM readings
SELECT total::numeric(4, 1) FROM readings
SELECT '2025-02-30'::date
SELECT 'soon'::timestamptz
SELECT (SELECT n FROM readings)
SELECT round(power, 2) FROM readings
SELECT id FROM readings WHERE time > 1700000000000
SELECT id FROM readings WHERE site = 1
SELECT id FROM readings WHERE n
SELECT time::bigint FROM readings
SELECT coalesce(n, site) FROM readings
SELECT sum(ok) FROM readings
SELECT no_such_function(1)
SELECT 1::no_such_type
SELECT "N" FROM readings
SELECT * FROM "Readings"
SELECT * FROM plant.readings
SELECT x.id FROM readings
SELECT meter FROM readings, events
SELECT 1 FROM events, events
SELECT site, n FROM readings GROUP BY site
SELECT id FROM readings WHERE count(*) > 1
SELECT id FROM readings WHERE rank() OVER () > 1
SELECT id FROM readings ORDER BY 2
SELECT id FROM readings ORDER BY 'id'
SELECT DISTINCT site FROM readings ORDER BY n
SELECT id FROM readings LIMIT -1
SELECT 1 UNION SELECT 1, 2
SELECT 1 +
SELECT 'a' ~ '('
SELECT $1
