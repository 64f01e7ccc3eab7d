// Reads the sample database with pgx, also in the way of Grafana's PostgreSQL source. The arguments are the host and the port.
package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/jackc/pgx/v5"
)

// These have the constructs of Grafana's query builder and of its $__timeFilter macro.
const (
	searchPath   = `string_to_array(current_setting('search_path'), ',')`
	inSearchPath = `quote_ident(table_schema) IN (SELECT CASE WHEN trim(path[n]) = '"$user"' THEN user ELSE trim(path[n]) END
		FROM generate_series(array_lower(` + searchPath + `, 1), array_upper(` + searchPath + `, 1)) AS n, ` + searchPath + ` path)`
	timeFilter = `"time" BETWEEN '2025-03-01T00:00:00Z' AND '2025-03-01T01:30:00.123Z'`
)

var ctx = context.Background()

func main() {
	connection := must(pgx.Connect(ctx, fmt.Sprintf("postgresql://root:root@%s:%s/plant?timezone=UTC", os.Args[1], os.Args[2])))
	defer connection.Close(ctx)
	expect("<nil>", connection.Ping(ctx))
	readWithParameters(connection)
	runBuilderQueries(connection)
	runMacros(connection)
	fmt.Println("pgx passed")
}

func readWithParameters(connection *pgx.Conn) {
	start := time.Date(2025, 3, 1, 0, 0, 0, 0, time.UTC)
	sql := "SELECT * FROM meters WHERE meter = ANY($1) AND time >= $2 AND phase = ANY($3) ORDER BY time LIMIT $4"
	rows := must(connection.Query(ctx, sql, []string{"m1"}, start, []int32{1, 2}, 1))
	row := must(pgx.CollectExactlyOneRow(rows, func(row pgx.CollectableRow) ([]any, error) { return row.Values() }))
	expect("true", start.Equal(row[0].(time.Time)))
	expect("[north m1 A 1.5 9007199254740993 1 230.5 true grün 2024-02-29 00:00:00 +0000 UTC [0 255]]", row[1:])

	var count int
	var total float64
	batch := &pgx.Batch{}
	batch.Queue("SELECT count(*) FROM meters WHERE site = $1", "north").QueryRow(func(row pgx.Row) error { return row.Scan(&count) })
	batch.Queue("SELECT sum(power) FROM meters WHERE power > $1", 2.0).QueryRow(func(row pgx.Row) error { return row.Scan(&total) })
	expect("<nil>", connection.SendBatch(ctx, batch).Close())
	expect("[3 15.5]", []any{count, total})
}

func runBuilderQueries(connection *pgx.Conn) {
	expect("1500", simpleQuery(connection, "SELECT current_setting('server_version_num')::int / 100"))
	expect("", simpleQuery(connection, "SELECT extversion FROM pg_extension WHERE extname = 'timescaledb'"))
	expect(`"alarm log"; meters; pumps`, simpleQuery(connection, `
		SELECT CASE WHEN `+inSearchPath+` THEN '' ELSE quote_ident(table_schema) || '.' END || quote_ident(table_name) AS "table"
		FROM information_schema.tables WHERE quote_ident(table_schema) NOT IN ('information_schema', 'pg_catalog')
		ORDER BY CASE WHEN `+inSearchPath+` THEN 0 ELSE 1 END, 1`))
	for _, table := range []string{"pumps", "public.pumps"} {
		parts := "parse_ident('" + table + "')"
		expect(`"time",timestamp with time zone; pump,text; flow,double precision`, simpleQuery(connection, `
			SELECT quote_ident(column_name) AS "column", data_type AS "type" FROM information_schema.columns
			WHERE CASE WHEN array_length(`+parts+`, 1) = 2 THEN table_schema = (`+parts+`)[1] AND table_name = (`+parts+`)[2]
			ELSE quote_ident(table_name) = '`+table+`' AND `+inSearchPath+` END ORDER BY ordinal_position`))
	}
}

func runMacros(connection *pgx.Conn) {
	for _, test := range []struct{ key, rows string }{
		{`floor(extract(epoch from "time")/3600)*3600`, "1740787200,2; 1740790800,4.5"},
		{`floor(extract(epoch from "time")/2.592e+06)*2.592e+06`, "1739232000,2.8333333333333335"},
		{`floor(extract(epoch from "time")/0.5)*0.5`, "1740787200.0,1.5; 1740789000.0,2.5; 1740790800.0,4.5"},
		{`extract(epoch from "time")`, "1740787200.000000,1.5; 1740789000.000000,2.5; 1740790800.000000,4.5"},
		{`time_bucket('3600.000s',"time")`, "2025-03-01 00:00:00+00,2; 2025-03-01 01:00:00+00,4.5"},
	} {
		sql := `SELECT ` + test.key + ` AS "time", avg(power) FROM meters WHERE ` + timeFilter + ` AND site IN ('north') GROUP BY 1 ORDER BY 1`
		expect(test.rows, simpleQuery(connection, sql))
	}
	expect("north,north; south,south", simpleQuery(connection, "SELECT DISTINCT site AS __text, site AS __value FROM meters ORDER BY 1"))
}

// simpleQuery runs a query with the call that Grafana uses, and returns its rows as text.
func simpleQuery(connection *pgx.Conn, sql string) string {
	results, err := connection.PgConn().Exec(ctx, sql).ReadAll()
	if err != nil {
		log.Fatalf("%s: %v", sql, err)
	}
	var rows []string
	for _, row := range results[0].Rows {
		rows = append(rows, string(bytes.Join(row, []byte(","))))
	}
	return strings.Join(rows, "; ")
}

func expect(expected string, actual any) {
	if fmt.Sprint(actual) != expected {
		log.Panicf("expected %s, got %v", expected, actual)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}
