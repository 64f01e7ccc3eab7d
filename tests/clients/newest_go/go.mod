module clients

go 1.27

require github.com/apache/iotdb-client-go/v2 v2.0.8

require github.com/apache/thrift v0.15.0 // indirect
