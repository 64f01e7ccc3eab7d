SELECT ARRAY[1, 2, NULL], ARRAY['a', 'b c', NULL, 'NULL', '', 'x"y\'], ARRAY[1, 2.5], ARRAY[]::int8[], ARRAY[true];
SELECT '{1, 2 ,NULL}'::int4[], '{ a b ,"c,d","NULL",n\ull,"e\"f"}'::text[], '{}'::date[], ARRAY['1', '2']::int2[];
SELECT '{1,2'::int4[];
SELECT '{1,,2}'::text[];
SELECT '{a}'::int4[];
SELECT ARRAY[];
SELECT ARRAY[site, note, 'a b', '', 'null']::text, ARRAY[online]::text, ARRAY[time]::text, ARRAY[power]::int4[] FROM
  meters ORDER BY power;
SELECT ARRAY[time], ARRAY[serviced], ARRAY[frame], ARRAY[voltage], ARRAY[phase / 3.0], ARRAY[interval '1 day'] FROM
  meters ORDER BY power;
SELECT n, (ARRAY[10, 20])[n], (ARRAY[10, 20, 30])[n:2], (ARRAY[10, 20, 30])[:n], (ARRAY[10, 20, 30])[n:] FROM
  generate_series(-2, 4) n;
SELECT (ARRAY[1])[NULL], (ARRAY[1])[NULL:1], (ARRAY[1, 2])[1], (ARRAY[1, 2])[0];
SELECT x, a, x = ANY(a), x <> ALL(a), x < ANY(a), x >= ALL(a) FROM (VALUES (1), (3), (NULL)) xs(x), (VALUES (1, ARRAY[1,
  2]), (2, '{}'), (3, NULL), (4, '{1,NULL}')) arrays(n, a) ORDER BY x, n;
SELECT x = ANY('{}'), x <> ALL('{}'), x = ANY('{1,NULL}'), x <> ALL(ARRAY[2, NULL]), x = ANY(NULL), x = SOME(ARRAY[1.0])
  FROM (VALUES (1), (3), (NULL)) xs(x);
SELECT power FROM meters WHERE meter = ANY('{m2,m9}') OR time = ANY('{2025-03-01T00:30:00Z}') ORDER BY 1;
SELECT power FROM meters WHERE 2 = ANY(ARRAY[phase, 7]) AND site <> ALL(ARRAY['south']) ORDER BY 1;
SELECT power FROM meters WHERE phase = ANY(ARRAY(SELECT 2 UNION SELECT 3)) AND phase = ANY(SELECT 3) ORDER BY 1;
SELECT site LIKE ANY(ARRAY['n%', 'x']), site NOT LIKE ALL('{n%,x}'), site ILIKE ANY(ARRAY['S%']), site ~
  ANY(ARRAY['^s']) FROM meters ORDER BY power;
SELECT 1 = ANY(1);
SELECT 1 = ANY(ARRAY['a']);
SELECT cardinality(a), array_length(a, 1), array_length(a, 2), array_lower(a, 1), array_upper(a, 1), array_ndims(a),
  array_position(a, NULL), array_position(a, 2), array_remove(a, NULL), array_remove(a, 1), array_to_string(a, '-'),
  array_to_string(a, '-', '?'), array_to_string(a, NULL), a::text FROM (VALUES (ARRAY[1, 2]), ('{}'), (NULL),
  ('{NULL,1}')) arrays(a);
SELECT a || b, a || 7, 7 || a, a || '{8}', a || NULL, array_cat(a, b), array_append(a, NULL), array_prepend(0, a), a @>
  b, a <@ b, a && b, a = b, a < b FROM (VALUES (1, ARRAY[1, 2]), (2, '{}'), (3, NULL), (4, '{1,NULL}')) l(m, a), (VALUES
  (1, ARRAY[1]), (2, '{}'), (3, NULL), (4, '{1,NULL}')) r(n, b) ORDER BY m, n;
SELECT string_to_array(s, d), string_to_array(s, d, 'a') FROM (VALUES ('a,b,,é', ','), ('', ','), ('aé', ''), ('aé',
  NULL), (NULL, ','), ('', NULL)) t(s, d);
SELECT site, array_agg(power ORDER BY time DESC), array_agg(note ORDER BY time), array_agg(DISTINCT model),
  array_agg(phase ORDER BY phase) FILTER (WHERE phase > 1), (array_agg(time ORDER BY power DESC))[1] FROM meters GROUP
  BY 1 ORDER BY 1;
SELECT array_agg(DISTINCT phase), array_agg(DISTINCT note), array_agg(DISTINCT site ORDER BY site DESC) FROM meters;
SELECT ARRAY(SELECT power FROM meters ORDER BY time DESC, site), ARRAY(SELECT 1 WHERE false), ARRAY(SELECT note FROM
  meters ORDER BY 1 DESC LIMIT 2);
SELECT n, ARRAY(SELECT power FROM meters WHERE phase <= n ORDER BY time DESC, site DESC) FROM generate_series(0, 3) n
  ORDER BY 1;
SELECT * FROM generate_series(5, 1, -2) WITH ORDINALITY;
SELECT * FROM generate_series(1, 0) a FULL JOIN generate_series(1, NULL) b ON a = b;
SELECT * FROM generate_series(1, 3, 0);
SELECT * FROM generate_series(9223372036854775805, 9223372036854775807, 2);
SELECT * FROM generate_series(0, 1, 0.25);
SELECT count(*), sum(n), count(DISTINCT n) FROM generate_series(1, 200000) AS g(n);
SELECT * FROM generate_series(timestamptz '2025-03-28 02:30', '2025-04-01', '1 day');
SELECT * FROM generate_series(timestamptz '2025-03-30 04:00', '2025-03-30', interval '-90 minutes');
SELECT * FROM generate_series(timestamp '2025-01-31', '2025-05-01', interval '1 month');
SELECT day::date FROM generate_series(date '2025-02-27', date '2025-03-01', '1 day') day;
SELECT hour, count(power) FROM generate_series((SELECT min(time) FROM meters), (SELECT max(time) FROM meters) + interval
  '1 hour', '1 hour') hour LEFT JOIN meters ON date_trunc('hour', time) = hour GROUP BY 1 ORDER BY 1;
SELECT generate_series(min(time), max(time) + interval '2 days', '1 day') FROM meters;
SELECT power, n FROM meters, generate_series(2, phase) n ORDER BY 1, 2;
SELECT power, n FROM meters LEFT JOIN LATERAL generate_series(2, phase) AS g(n) ON true ORDER BY 1, 2;
SELECT u.* FROM meters CROSS JOIN LATERAL unnest(ARRAY['power', 'voltage'], ARRAY[power, voltage, 0]) WITH ORDINALITY
  u(name, value) WHERE online ORDER BY 3;
SELECT unnest(ARRAY[3, 1, 2]), generate_series(1, 2) * 10, generate_subscripts(ARRAY['a'], 1);
SELECT generate_series(2, phase) FROM meters ORDER BY time LIMIT 1;
SELECT count(*) FROM (SELECT site, generate_series(1, phase) FROM meters) expanded;
SELECT DISTINCT unnest(ARRAY[site, meter]) FROM meters ORDER BY 1;
SELECT 1 FROM meters WHERE generate_series(1, 2) = 1;
SELECT CASE WHEN true THEN generate_series(1, 2) END;
SELECT (information_schema._pg_expandarray(ARRAY[7, 8]::int2[])).n, (information_schema._pg_expandarray(ARRAY[7,
  8]::int2[])).x;
SELECT s, s[2] FROM string_to_array('a,b', ',') s;
SELECT 'METERS'::regclass::text, 'public."alarm log"'::regclass::text, 'pg_class'::regclass::oid,
  'information_schema.tables'::regclass::text, 0::regclass::text, 7::regclass::text, to_regclass('missing')::text;
SELECT 'missing'::regclass;
SELECT 'int'::regtype::text, 'varchar(3)[]'::regtype::oid, 1184::regtype::text, to_regtype('hstore')::oid,
  'public'::regnamespace::int4, 10::regrole::text;
SELECT attname, atttypid::regtype::text, attrelid::regclass::text, format_type(atttypid, atttypmod), attlen, attnotnull,
  col_description(attrelid, attnum) FROM pg_attribute WHERE attrelid = 'meters'::regclass AND attnum > 0 ORDER BY
  attnum;
SELECT relname, obj_description(oid), quote_ident(relname)::regclass = oid, format('%I.%I', 'public',
  relname)::regclass::text FROM pg_class WHERE relnamespace = 'public'::regnamespace ORDER BY 1;
SELECT format_type(atttypid, NULL), count(*) FROM pg_attribute WHERE attrelid = 'meters'::regclass AND attnum > 0 GROUP
  BY format_type(atttypid, NULL) ORDER BY 1;
SELECT format_type(1043, 14), format_type(1700, 655366), format_type(1185, 3), format_type(0, NULL), format_type(7,
  NULL), format_type(NULL, 1);
SELECT pg_typeof(time)::text, pg_typeof(ARRAY[phase])::text, pg_typeof(1.5)::text, pg_typeof('a')::text FROM meters
  LIMIT 1;
SELECT quote_ident(site || ' x'), quote_literal(power), quote_nullable(note), format('%s|%5s|%-3s|%1$L|%%', online,
  phase, note), parse_ident('A."b""c".' || site) FROM meters WHERE quote_ident(site) = 'north' ORDER BY power;
SELECT quote_ident(site), max(quote_literal(phase)) FROM meters GROUP BY 1 ORDER BY 1;
SELECT pg_size_pretty(n) FROM unnest('{0,10239,10240,-123456789,10485247,10485248,9223372036854775807}'::int8[]) n;
SELECT user, current_user, session_user, current_schema, current_schemas(true), current_catalog = current_database(),
  current_setting('TimeZone'), current_setting('a.b', true);
SELECT current_setting(site) FROM meters;
SELECT has_table_privilege('meters', 'select, insert'), has_table_privilege('root', 'pumps'::regclass, 'SELECT'),
  has_column_privilege('meters', 'power', 'SELECT'), has_schema_privilege('public', 'usage'), pg_has_role('root',
  'member');
SELECT has_table_privilege('meters', 'fly');
SELECT column_name, ordinal_position, is_nullable, data_type, udt_name, numeric_precision, numeric_scale,
  datetime_precision, column_default FROM information_schema.columns WHERE table_name = 'meters' ORDER BY 2;
SELECT * FROM pg_tables WHERE schemaname = 'public' ORDER BY tablename COLLATE "C";
WITH pg_class AS (SELECT 1 AS one) SELECT * FROM pg_class;
SELECT * FROM pg_catalog.missing;
SELECT site, latest.power FROM (SELECT DISTINCT site FROM meters) sites, LATERAL (SELECT power FROM meters WHERE site =
  sites.site ORDER BY time DESC LIMIT 1) latest ORDER BY 1;
SELECT ARRAY[phase], max(ARRAY[power]) FROM meters GROUP BY 1 ORDER BY 1;
SELECT count(*) FROM (SELECT format('%I', site) FROM meters) unused;
SELECT relname AS table, has_any_column_privilege(current_user, '"public"."' || relname || '"', 'select') AS select,
  relkind = 'r'::char FROM pg_class JOIN pg_stat_user_tables USING (relname) ORDER BY 1;
SELECT t.typname, t.oid, p.proname, e.typname, t.typlen, t.typcategory, t.typalign FROM pg_type t JOIN pg_proc p ON
  p.oid = t.typreceive LEFT JOIN pg_type e ON e.oid = t.typelem LEFT JOIN pg_range ON rngtypid = t.oid WHERE t.oid IN
  (16, 17, 20, 25, 701, 1007, 1082, 1184, 1186, 1700) ORDER BY 2;
SELECT table_name, table_type FROM information_schema.tables WHERE table_schema IN (SELECT trim(path[n]) FROM
  string_to_array(current_setting('search_path'), ',') path, generate_series(1, array_upper(path, 1)) n) ORDER BY 1;
SELECT ARRAY[16777217, 1::float4]::float8[], ARRAY['1.5', 2]::numeric[], ARRAY[1.0] = ARRAY[1.00];
