package main

import "github.com/apache/iotdb-client-go/v2/client"

// tables writes a relational tablet through a table session and reads it back.
func tables(host, port string) {
	config := &client.Config{Host: host, Port: port, UserName: "root", Password: "root", Database: "golang"}
	session, err := client.NewTableSession(config, false, 0)
	same("table session", nil, err)
	same("create database", nil, session.ExecuteNonQueryStatement("CREATE DATABASE golang"))
	schemas := []*client.MeasurementSchema{
		{Measurement: "site", DataType: client.STRING}, {Measurement: "v", DataType: client.INT64}}
	made, err := client.NewRelationalTablet("m", schemas, []client.ColumnCategory{client.TAG, client.FIELD}, 2)
	same("relational tablet", nil, err)
	for row, site := range []string{"north", "south"} {
		made.SetTimestamp(1, row)
		same("tag", nil, made.SetValueAt(site, 0, row))
		same("field", nil, made.SetValueAt(int64(row), 1, row))
		made.RowSize++
	}
	same("insert", nil, session.Insert(made))
	same("table rows", "north,0 south,1", rows(session.ExecuteQueryStatement("SELECT site, v FROM m ORDER BY v", &wait)))
	same("drop database", nil, session.ExecuteNonQueryStatement("DROP DATABASE golang"))
	same("close table session", nil, session.Close())
}
