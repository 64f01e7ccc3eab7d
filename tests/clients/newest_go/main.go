// What the newest Go client (2.0.8) does with the tree model, against a running server: clients HOST PORT,PORT,...
//
// Every step is what a real IoTDB 2.0 server answers.
package main

import (
	"fmt"
	"os"
	"strings"
	"time"

	"github.com/apache/iotdb-client-go/v2/client"
	"github.com/apache/iotdb-client-go/v2/common"
)

const (
	group = "root.newgo"
	row   = "true,-7,1099511627776,1.5,-0.1,漢字"
	many  = 12_000 // more than one fetch
)

var (
	checks   int
	failures int
	names    = []string{"b", "i", "l", "f", "d", "t"}
	types    = []client.TSDataType{client.BOOLEAN, client.INT32, client.INT64, client.FLOAT, client.DOUBLE, client.TEXT}
	values   = []interface{}{true, int32(-7), int64(1) << 40, float32(1.5), -0.1, "漢字"}
	wait     = int64(20_000)
)

// same compares texts; an expected one that ends in "..." stands for all that begin so.
func same(what string, expected, seen interface{}) {
	checks++
	want, got := fmt.Sprint(expected), fmt.Sprint(seen)
	if want == got || strings.HasSuffix(want, "...") && strings.HasPrefix(got, strings.TrimSuffix(want, "...")) {
		return
	}
	failures++
	fmt.Printf("MISMATCH %s\n  expected %.400s\n  seen     %.400s\n", what, want, got)
}

// rows reads a result to its end: "time:cell,cell".
func rows(set *client.SessionDataSet, err error) string {
	if err != nil {
		return err.Error()
	}
	defer set.Close()
	found := []string{}
	for {
		more, err := set.Next()
		if err != nil {
			return err.Error()
		}
		if !more {
			return strings.Join(found, " ")
		}
		cells, at := []string{}, ""
		for _, name := range set.GetColumnNames() {
			if name == "Time" {
				at = fmt.Sprintf("%d:", set.GetCurrentRowTime().UnixMilli())
				continue
			}
			text, err := set.GetString(name)
			if none, _ := set.IsNull(name); none {
				text = "null"
			}
			if err != nil {
				text = err.Error()
			}
			cells = append(cells, text)
		}
		found = append(found, at+strings.Join(cells, ","))
	}
}

func tablet(device string, names []string, types []client.TSDataType, values []interface{}, count int) *client.Tablet {
	schemas := []*client.MeasurementSchema{}
	for i, name := range names {
		schemas = append(schemas, &client.MeasurementSchema{Measurement: name, DataType: types[i]})
	}
	made, err := client.NewTablet(device, schemas, count)
	same("tablet made", nil, err)
	for r := 0; r < count; r++ {
		made.SetTimestamp(int64(r), r)
		for c, value := range values {
			if err := made.SetValueAt(value, c, r); err != nil {
				same("cell", nil, err)
			}
		}
		made.RowSize++
	}
	return made
}

func schema(session *client.Session) {
	same("database", nil, session.SetStorageGroup(group))
	same("database twice", "error code: 501...", session.SetStorageGroup(group))
	same("series", nil, session.CreateTimeseries(group+".s.v", client.FLOAT, client.GORILLA, client.LZ4, nil, nil))
	same("aligned", nil, session.CreateAlignedTimeseries(group+".al", []string{"x"}, []client.TSDataType{client.INT32},
		[]client.TSEncoding{client.PLAIN}, []client.TSCompressionType{client.LZ4}, nil))
}

func inserts(session *client.Session) {
	d := group + ".d1"
	both, twoTypes, twoValues := [][]string{names, names}, [][]client.TSDataType{types, types}, [][]interface{}{values, values}
	same("record", nil, session.InsertRecord(d, names, types, values, 1))
	same("records", nil, session.InsertRecords([]string{d, group + ".d3"}, both, twoTypes, twoValues, []int64{2, 3}))
	same("one device", nil, session.InsertRecordsOfOneDevice(d, []int64{4, 3}, both, twoTypes, twoValues, false))
	same("strings", nil, session.InsertStringRecord(group+".d2", []string{"b", "t"}, []string{"true", "'abc'"}, 5))
	same("tablet", nil, session.InsertTablet(tablet(group+".d4", names, types, values, many), true))
	same("tablets", nil, session.InsertTablets([]*client.Tablet{tablet(group+".e1", names, types, values, 2),
		tablet(group+".e2", names, types, values, 1)}, true))
	same("aligned record", nil, session.InsertAlignedRecord(group+".al", []string{"x"}, types[1:2], values[1:2], 1))
	same("aligned tablet", nil, session.InsertAlignedTablet(tablet(group+".al2", names, types, values, 20), true))
	day := time.Date(2026, 12, 23, 0, 0, 0, 0, time.UTC)
	fresh := []client.TSDataType{client.TIMESTAMP, client.DATE, client.BLOB, client.STRING}
	same("new types", nil, session.InsertTablet(tablet(group+".new", []string{"ts", "day", "blob", "s"}, fresh,
		[]interface{}{int64(99), day, []byte{0xab, 1}, "text"}, 3), true))
	wrong := session.InsertRecord(d, names[:1], types[1:2], []interface{}{int32(1)}, 9)
	same("wrong type", "error code: 507...", wrong)
	same("batch", nil, session.ExecuteBatchStatement([]string{"INSERT INTO " + group + ".d8(time, s) VALUES (1, 2)"}))
}

func queries(session *client.Session) {
	ask := func(sql string) string { return rows(session.ExecuteQueryStatement(sql, &wait)) }
	same("rows", fmt.Sprintf("1:%[1]s 2:%[1]s 3:%[1]s 4:%[1]s", row), ask("SELECT b,i,l,f,d,t FROM "+group+".d1"))
	found := strings.Split(ask("SELECT b,i,l,f,d,t FROM "+group+".d4"), " ")
	same("many rows", many, len(found))
	same("the last one", fmt.Sprintf("%d:%s", many-1, row), found[len(found)-1])
	same("aligned rows", "19:"+row, ask("SELECT b,i,l,f,d,t FROM "+group+".al2 WHERE time = 19"))
	same("new types", "1:1970-01-01T08:00:00.099+08:00,2026-12-23,0xab01,text", ask("SELECT ts, day, blob, s FROM "+group+".new WHERE time = 1"))
	same("null", "1:-7,null", ask("SELECT i, v FROM "+group+".d1, "+group+".s WHERE time = 1"))
	same("raw", "2:-7 3:-7", rows(session.ExecuteRawDataQuery([]string{group + ".d1.i"}, 2, 4)))
	same("aggregation", "4", rows(session.ExecuteAggregationQuery([]string{group + ".d1.i"},
		[]common.TAggregationType{common.TAggregationType_COUNT}, nil, nil, nil, &wait)))
	same("by ExecuteStatement", "1:-7", rows(session.ExecuteStatement("SELECT i FROM "+group+".d1 WHERE time = 1")))
	same("last", "4:"+group+".d1.i,-7,INT32", ask("SELECT LAST i FROM "+group+".d1"))
	same("databases", group, ask("SHOW DATABASES " + group)[:len(group)])
	same("update", nil, session.ExecuteNonQueryStatement("INSERT INTO "+group+".d7(time, s) VALUES (1, 2)"))
	same("SQL that is none", "error code: 700...", ask("SELCT"))
	zone, err := session.GetTimeZone()
	same("zone", "Asia/Shanghai <nil>", fmt.Sprint(zone, " ", err))
}

func main() {
	for _, port := range strings.Split(os.Args[2], ",") {
		session := client.NewSession(&client.Config{Host: os.Args[1], Port: port, UserName: "root", Password: "root",
			TimeZone: "Asia/Shanghai"})
		if err := session.Open(false, 0); err != nil {
			fmt.Println("open:", err)
			os.Exit(1)
		}
		schema(&session)
		inserts(&session)
		queries(&session)
		same("delete data", nil, session.DeleteData([]string{group + ".d4.i"}, 0, many-11))
		same("what is left", "10", rows(session.ExecuteQueryStatement("SELECT count(i) FROM "+group+".d4", &wait)))
		same("delete series", nil, session.DeleteTimeseries([]string{group + ".s.*"}))
		same("end", nil, session.DeleteStorageGroups(group))
		same("close", nil, session.Close())
		tables(os.Args[1], port)
	}
	fmt.Println("checks", checks, "failures", failures)
	if failures > 0 {
		os.Exit(1)
	}
}
