-- Functions that PostgreSQL lacks, as the manual defines them. The equivalents in the grammars call them.

CREATE FUNCTION former(anyelement, anyelement) RETURNS anyelement STRICT LANGUAGE sql AS 'SELECT $1';
CREATE FUNCTION latter(anyelement, anyelement) RETURNS anyelement STRICT LANGUAGE sql AS 'SELECT $2';
CREATE AGGREGATE first_present(anyelement) (SFUNC = former, STYPE = anyelement);
CREATE AGGREGATE last_present(anyelement) (SFUNC = latter, STYPE = anyelement);

CREATE FUNCTION millis(interval) RETURNS int8 RETURN extract(epoch FROM $1) * 1000;
CREATE FUNCTION growth(earlier float8, later float8) RETURNS float8
    RETURN CASE WHEN later >= earlier OR 100 * (earlier - later) < earlier THEN later - earlier WHEN later < earlier THEN later END;
CREATE FUNCTION joined(VARIADIC text[]) RETURNS text
    RETURN CASE WHEN num_nonnulls(VARIADIC $1) > 0 THEN array_to_string($1, '') END;

-- The date_bin of some releases of PostgreSQL 15 is wrong for a time before the origin.
CREATE FUNCTION window_of(width interval, t timestamptz, origin timestamptz DEFAULT 'epoch') RETURNS timestamptz
    RETURN origin + floor(millis(t - origin)::numeric / millis(width)) * millis(width) * interval '1 ms';

CREATE TYPE reading AS (t timestamptz, x float8);
CREATE FUNCTION filled(reading[]) RETURNS TABLE (t timestamptz, previous float8, linear float8) LANGUAGE sql AS $$
    SELECT t, x0, coalesce(x, x0 + (x1 - x0) * millis(t - t0) / millis(t1 - t0)) FROM (
        SELECT t, x,
            last_present(x) OVER earlier x0, max(t) FILTER (WHERE x IS NOT NULL) OVER earlier t0,
            last_present(x) OVER later x1, min(t) FILTER (WHERE x IS NOT NULL) OVER later t1
        FROM unnest($1) WINDOW earlier AS (ORDER BY t), later AS (ORDER BY t DESC)
    ) neighbors
$$;
