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
SELECT upper(note) COLLATE "C", lower(note COLLATE "default"), note COLLATE "C" ~ '^p' FROM readings WHERE upper(site) COLLATE "C" > 'A' ORDER BY lower(note) COLLATE "C", id
SELECT upper(note) FROM (SELECT note FROM readings ORDER BY note COLLATE "C", id LIMIT 20) s
SELECT max(x) FROM (SELECT note COLLATE "C" AS x FROM readings) s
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
SELECT make_date(2025, day => 3, month => 2), make_timestamptz(2025, 2, 3, sec => 1.5, min => 4, hour => 5, timezone => 'Europe/Berlin')
SELECT make_timestamptz(2025, 2, 3, 4, 5, timezone => 'UTC')
SELECT "N" FROM (SELECT 1 AS n) s
SELECT "Step" FROM readings r(step)
WITH recent AS (SELECT 1) SELECT * FROM "Recent"
SELECT (SELECT count(*) FROM readings WHERE n > "N") FROM (SELECT n AS "N" FROM readings WHERE n IS NOT NULL ORDER BY id LIMIT 3) s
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

-- Numerics of varying scale
SELECT i, concat_ws(' ', x::numeric + y::numeric, y::numeric - 1.50, x::numeric * y::numeric, y::numeric / x::numeric, i % x::numeric) FROM (SELECT i, sin(i) * 10 ^ (i % 31 - 14) AS x, round(cos(3 * i) * 10 ^ (i % 7)) / 10 ^ (i % 5) AS y FROM generate_series(1, 1000) i) s ORDER BY 1
SELECT i, concat_ws(' ', round(x::numeric, 9), round(y::numeric, 2), round(y::real::numeric, 1), trunc(x::numeric, 2), floor(x::numeric), y::numeric(9, 2)) FROM (SELECT i, sin(i) * 10 ^ (i % 31 - 14) AS x, round(cos(3 * i) * 10 ^ (i % 7)) / 10 ^ (i % 5) AS y FROM generate_series(1, 1000) i) s ORDER BY 1
SELECT i, concat_ws(' ', rank() OVER (ORDER BY x::numeric), y::numeric >= -1, sum(x::numeric) OVER (PARTITION BY i % 31)) FROM (SELECT i, sin(i) * 10 ^ (i % 31 - 14) AS x, round(cos(3 * i) * 10 ^ (i % 7)) / 10 ^ (i % 5) AS y FROM generate_series(1, 1000) i) s ORDER BY 1
SELECT round(level::numeric, 1), floor(n / 3.0), count(*) FROM readings GROUP BY level::numeric, n / 3.0 ORDER BY 1, 2, 3
SELECT n / 3.0, n / 3.0 + 1, grouping(n / 3.0 + 1) FROM readings GROUP BY ROLLUP (2, 1) ORDER BY 1, 2, 3

-- WITH
WITH RECURSIVE t(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM t) SELECT * FROM t LIMIT 4
WITH RECURSIVE t(i, x, s) AS (SELECT 1, 1.0, 'a' UNION ALL SELECT i + 1, x * 1.5, s || i FROM t WHERE i < 5) SELECT * FROM t a JOIN t b USING (i) ORDER BY 1
WITH RECURSIVE t AS (SELECT 1 AS i UNION SELECT (i + 2) % 5 FROM t) SELECT t.i FROM t ORDER BY 1
WITH RECURSIVE d AS (SELECT min(time) AS t FROM readings UNION ALL SELECT t + interval '1 month' FROM d WHERE t < '2024-09-01') SELECT * FROM d ORDER BY 1
WITH RECURSIVE e AS (SELECT id, coalesce(power, 0) AS mean FROM readings WHERE id = 0 UNION ALL SELECT r.id, 0.5 * e.mean + coalesce(r.power, 0) FROM e JOIN readings r ON r.id = e.id + 1 WHERE r.id < 9) SELECT * FROM e ORDER BY 1
WITH RECURSIVE t AS ((SELECT min(site) s FROM readings) UNION ALL SELECT (SELECT min(site) FROM readings WHERE site > s) FROM t WHERE s IS NOT NULL) SELECT * FROM t ORDER BY 1
WITH RECURSIVE t(i, p) AS (SELECT 1, ARRAY[1] UNION ALL SELECT i + 1, p || i FROM t WHERE NOT 3 = ANY(p)) SELECT * FROM t ORDER BY 1
WITH RECURSIVE t(i) AS (SELECT 1 UNION ALL SELECT i + 0.5 FROM t) SELECT * FROM t ORDER BY 1
WITH RECURSIVE t(i) AS (SELECT i FROM t) SELECT * FROM t ORDER BY 1
WITH t AS (SELECT random() r), u AS (SELECT * FROM t) SELECT a.r = b.r FROM u a, u b ORDER BY 1
WITH t AS (SELECT site, sum(level / 7) s, max(n) FROM readings GROUP BY 1) SELECT site FROM t WHERE s = (SELECT max(s) FROM t) ORDER BY 1
WITH t AS (SELECT * FROM readings LIMIT 5) SELECT count(*) FROM t a JOIN t b USING (id) ORDER BY 1
WITH t AS (SELECT id, n, note, rank() OVER (ORDER BY id) r FROM readings) SELECT a.n / 3.0, b.note FROM t a JOIN t b ON a.r = b.r + 1 ORDER BY a.r DESC
WITH t AS (SELECT site, count(*) c FROM readings GROUP BY 1) SELECT * FROM t WHERE site = 'north' UNION ALL SELECT 'all', sum(c) FROM t ORDER BY 2

-- JSON
SELECT json_agg(x), count(x), json_agg(ARRAY[a]) FROM unnest(ARRAY[1, NULL]) x(a)
SELECT id, row_to_json(readings) FROM readings ORDER BY 1
SELECT id, to_jsonb(readings.*) FROM readings ORDER BY 1
SELECT id, json_build_object('n', n, id, ARRAY[note], 'x', json_build_array(odd, NULL, time - seen, seen::timestamp)), jsonb_build_object('bb', 1.50, 'c', due), json_build_array(), json_build_object() FROM readings ORDER BY 1
SELECT id, to_json(note) #>> '{}', (to_jsonb(ARRAY[1.5, 2, id]) -> n)::int, (json_build_object('a', level)::text::jsonb ->> 'a')::float8 FROM readings ORDER BY 1
SELECT id, note::json FROM readings ORDER BY 1
SELECT site, json_agg(note ORDER BY id), jsonb_agg(DISTINCT n), json_object_agg(id, ok ORDER BY id), json_agg(n) FILTER (WHERE false) FROM readings GROUP BY 1 ORDER BY 1
SELECT site, coalesce(json_agg(json_build_object('t', time) ORDER BY id) FILTER (WHERE n > 18), '[]'), jsonb_object_agg(meter, n ORDER BY id) FILTER (WHERE meter IS NOT NULL) FROM readings GROUP BY 1 ORDER BY 1
SELECT json_agg(t) FROM (SELECT code AS "Code", message FROM events ORDER BY event_id) t
SELECT json_agg(e ORDER BY id) FROM readings r LEFT JOIN events e USING (time)
SELECT j -> 'a', j ->> 'a', j -> -1, j ->> 0, j #> '{b,1}', j #>> '{}', json_typeof(j), json_extract_path_text(j, 'b', '0'), b, b -> 0, b #> '{0}', b ? 'a', b @> '"a"', '{"b": [{}]}' <@ b, b @> '[1]' FROM (VALUES (' {"a":1, "b":["\u00e4\n", { "c" :1e2}], "\u0061":1.50} '), ('["a", true, null]'), ('"a"'), ('-0.0'), ('null'), ('{}'), ('[1.0 ]'), (NULL)) v(t), LATERAL (SELECT t::json j, t::jsonb b) c ORDER BY t
SELECT e, e.value ->> 'a', jsonb_array_length('[1, []]') FROM jsonb_array_elements('[{"a": "x\"y"}, null, "NULL"]') e
SELECT id, t, k FROM readings, json_array_elements_text(json_build_array(note, n)) t, json_object_keys(json_build_object(id, 1, 'a b', 2)) k WHERE id < 20 ORDER BY 1, 2, 3
SELECT to_jsonb(site) ->> 0, count(*) FROM readings WHERE to_json(n) #>> '{}' <> '1' GROUP BY 1 ORDER BY 1
SELECT $1::jsonb -> $2, $1::jsonb @> $3 USING: {"a":1},a,{}
SELECT '"1"'::jsonb::int
SELECT '[NaN]'::json
SELECT json_array_length('{}')

-- Ties, frames, rows and less common functions
SELECT code, (WITH RECURSIVE t(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM t WHERE i < code) SELECT sum(i) FROM t) FROM events ORDER BY 1
SELECT n FROM readings ORDER BY n OFFSET 2 FETCH FIRST 7 ROWS WITH TIES
SELECT count(*) FROM readings GROUP BY n ORDER BY 1 FETCH FIRST ROW WITH TIES
SELECT rank() OVER (ORDER BY n) / 2.0 FROM readings ORDER BY 1 DESC FETCH FIRST 2 ROWS WITH TIES
SELECT n FROM readings UNION ALL SELECT code FROM events ORDER BY 1 FETCH FIRST 2 ROWS WITH TIES
SELECT count(e), count(e.*), count(r.*) FROM ONLY readings r LEFT JOIN events e USING (time)
SELECT (SELECT * FROM (VALUES (1)) v(a)), (SELECT * FROM generate_series(1, 1)), (WITH t AS (SELECT 1 z) SELECT * FROM t)
SELECT * FROM other.public.events ORDER BY 1
SELECT id, avg(n) OVER (ORDER BY id ROWS BETWEEN 1 PRECEDING AND 1 FOLLOWING EXCLUDE CURRENT ROW), count(*) OVER (ORDER BY n GROUPS 1 PRECEDING EXCLUDE TIES), last_value(n) OVER (ORDER BY n RANGE 2 PRECEDING EXCLUDE GROUP) FROM readings ORDER BY 1
SELECT id, n = 0 OR 10 / n > 1, ok AND n <> 0 AND 10 % n = 1, EXISTS (SELECT FROM events WHERE code = n) FROM readings ORDER BY 1
SELECT id, n IN (VALUES (1), (2)), (n, ok) IN (VALUES (1, true), (2, NULL)), ROW(n, ok) IS DISTINCT FROM ROW(NULL, true) FROM readings ORDER BY 1
SELECT id, (time, seen) OVERLAPS (due, date '2025-04-01'), (seen, n * interval '1 day') OVERLAPS (time, time), (due, due + n) OVERLAPS ('2025-01-31', '2025-03-01'), (due, seen) OVERLAPS (due, time) FROM readings ORDER BY 1
SELECT id, time < 'infinity'::timestamptz, isfinite(seen), time < current_timestamp(0), extract(microseconds FROM localtimestamp(0)) % 1000000 FROM readings ORDER BY 1
SELECT id, overlay(note PLACING site FROM abs(n) + 1), overlay(note PLACING 'x' FROM 2 FOR n), trim(note || chr(160)) FROM readings ORDER BY 1
SELECT id, decode(encode(raw, 'base64'), 'base64'), decode(encode(raw, 'hex'), 'hex'), convert_from(convert_to(note, 'UTF8'), 'utf8'), get_byte(sha256(raw), abs(n)) FROM readings ORDER BY 1
SELECT id, convert_from(raw, 'UTF8') FROM readings ORDER BY 1
SELECT id, get_byte(raw, 2) FROM readings ORDER BY 1
SELECT id, decode(note, 'hex') FROM readings ORDER BY 1
SELECT id, gcd(n, total), lcm(n, -4), scale(odd::numeric), width_bucket(odd, ARRAY[0, 2.5, 10]), width_bucket(n, '{1,1,5}') FROM readings ORDER BY 1
SELECT id, regexp_split_to_array(note, '[, ]'), regexp_split_to_array(note, '^.'), regexp_replace(note, '[^0-9]*', '', 'g') FROM readings ORDER BY 1
SELECT id, to_char(seen, 'FMHH24:MI')::time, (level || ' days')::interval, (time - seen)::text::interval FROM readings ORDER BY 1
SELECT id, (total * 7.0)::real, (level * 1e9)::real, (total / 8.0)::real::text, (id * 12371.125)::real::text, odd::real FROM readings ORDER BY 1
SELECT site, bit_and(n), bit_or(total) FILTER (WHERE ok), bit_xor(n::smallint) FROM readings GROUP BY 1 ORDER BY 1
SELECT id, regexp_split_to_table(note, ',') FROM readings ORDER BY 1, 2
SELECT array_agg(10 / n ORDER BY id) FILTER (WHERE n <> 0), string_agg(DISTINCT (10 / n)::text, ',' ORDER BY (10 / n)::text DESC) FILTER (WHERE n <> 0) FROM readings
SELECT site, array_agg(DISTINCT n) FILTER (WHERE ok), array_agg(DISTINCT n + 1 ORDER BY n + 1 DESC), string_agg(DISTINCT note, ',') FROM readings GROUP BY 1 ORDER BY 1
SELECT id, n::numeric BETWEEN 1 AND 100 / n FROM readings WHERE n IS NULL OR n + 0 NOT BETWEEN 1 AND 9 / n ORDER BY 1
SELECT repeat(note, -2) || repeat(note, 0) FROM readings UNION SELECT message FROM events INTERSECT SELECT 'x' ORDER BY 1
SELECT sum(interval '1000 hours'), avg(interval '900000 hours'), NULL::interval FROM generate_series(1, 2628)
SELECT sum(interval '3000000 hours') FROM generate_series(1, 2628)
SELECT site, max(n * interval '1000000 hours'), min(time - timestamptz '0100-01-01Z'), sum(n * interval '1000000 hours') FROM readings GROUP BY 1 ORDER BY 1
SELECT id, n * interval '-1 year 2 days 1000000:00:00.000001' FROM readings ORDER BY 2, 1 LIMIT 20
SELECT interval '2562047788 hours', interval '-2562047788 hours', ARRAY[interval '3000000 hours', NULL], '{}'::interval[]
SELECT timestamptz '2025-04-09 08:00 America/New_York', timestamptz '2025-04-09 15:00 america/argentina/buenos_aires', timestamptz '2025-04-09 08:00 PM America/Port-au-Prince'
SELECT timestamptz '2025-07-01 12:00 europe/berlin', timestamptz '2025-07-01 12:00 Japan', timestamptz '2025-07-01 Turkey', timestamptz '2025-07-01 12:00am Etc/UTC', timestamptz '2025-07-01 1:00 PM+02', timestamptz '2025-07-01 1:00 Zulu'
SELECT count(*) FROM readings WHERE time >= $1 USING: 2025-03-09 08:00 America/Chicago
SELECT timestamptz '2025-04-09 08:00 America/Nowhere'

-- One lexer and one parser of zones
SELECT 1 AS temp_°c, 2 AS €, make_interval(days := 1, hours => 2)
SELECT temp_°C FROM (SELECT 1 AS "temp_°c") s
SELECT 1x
SELECT time AT TIME ZONE 'EST5', time AT TIME ZONE '<+02>-02', time AT TIME ZONE 'cet' FROM readings ORDER BY id
SELECT timestamptz '2025-07-01 12:00 europe/berlin', timestamptz '2025-07-01 12:00 Japan', timestamptz '2025-07-01 12:00 EST', timestamptz '2025-07-01 12:00 CET'
SELECT time AT TIME ZONE z, time::timestamp AT TIME ZONE z, date_trunc('day', time, z), date_trunc('hour', time, z) FROM readings, unnest(ARRAY['America/New_York', 'australia/lord_howe', 'EST5', 'CET', '+02', NULL]) z ORDER BY id, z

-- Elements follow the order of their rows, infinite parameters, and text after a pattern
SELECT id, generate_series(1, 30) FROM readings ORDER BY id DESC LIMIT 40
SELECT site, unnest(ARRAY[3, 1, 2]) FROM readings ORDER BY site
SELECT site, count(*), generate_series(3, 1, -1) FROM readings GROUP BY 1 ORDER BY 1
SELECT count(*) FROM readings WHERE time > $1 AND time < $2::timestamptz AND due BETWEEN $3 AND $4 USING: -infinity,infinity,-infinity,2025-03-01
SELECT to_date('2025-01-02 10:00:00', 'YYYY-MM-DD'), to_date('2025-01-02T10:00', 'YYYY-MM-DD'), to_date(time::text, 'YYYY-MM-DD') FROM readings ORDER BY id
SELECT to_char(seen, 'HH24:MI TZ tz'), to_char(time::timestamp, 'HH24 TZ') FROM readings ORDER BY id
SELECT n BETWEEN 1 AND 100 / n, n >= 1 AND n <= 100 / n FROM readings ORDER BY id
SELECT count(*) BETWEEN 1 AND 100 / count(*) FROM readings WHERE id < 0
SELECT -id BETWEEN 1 AND (id || 'x')::int FROM readings ORDER BY id
SELECT has_table_privilege('missing', 'SELECT')
SELECT sum(random()) = sum(random()) FROM readings
SELECT grp, meter, loud, sum(n) FROM (SELECT meter AS grp, meter, upper(meter) AS loud, n FROM readings) q GROUP BY ROLLUP (grp, meter, loud) ORDER BY 1, 2, 3, 4
-- PostgreSQL 15 would not sort by the second key, which it takes for a copy of the first.
WITH g AS MATERIALIZED (SELECT meter, meter::varchar AS name, grouping(meter::varchar), count(*) FROM readings GROUP BY CUBE (1, 2)) SELECT * FROM g ORDER BY 1, 2, 3, 4
SELECT time, extract(hour FROM time), time::timestamp, count(*) FROM readings GROUP BY ROLLUP (time, time::timestamp) ORDER BY 1, 2, 3, 4
SELECT n > 3, ok IS NULL, count(*) FROM readings GROUP BY CUBE (n > 3, ok IS NULL) ORDER BY 1, 2, 3
SELECT id, (SELECT max(cost) FROM events e WHERE e.meter = r.meter GROUP BY r.meter) FROM readings r ORDER BY id
SELECT id, g.* FROM readings r, LATERAL (SELECT r.site, count(*) FROM events e WHERE e.meter = r.meter GROUP BY ROLLUP (r.site)) g ORDER BY 1, 2, 3
SELECT id FROM readings r WHERE EXISTS (SELECT code FROM events e WHERE e.meter = r.meter) AND n = ANY (ARRAY(SELECT code FROM events e WHERE e.meter = r.meter)) ORDER BY id
