"""The Thrift service for Apache IoTDB clients. `service` is the entry point, and `methods` lists its calls."""
