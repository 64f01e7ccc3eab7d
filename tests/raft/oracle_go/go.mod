module raftoracle

go 1.27

require (
	github.com/cockroachdb/datadriven v1.0.3
	go.etcd.io/raft/v3 v3.7.0
)

require (
	github.com/pmezard/go-difflib v1.0.0 // indirect
	github.com/stretchr/testify v1.12.1 // indirect
	go.yaml.in/yaml/v3 v3.0.5 // indirect
	google.golang.org/protobuf v1.36.12 // indirect
)
