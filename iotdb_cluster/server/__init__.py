"""The node process: its arguments, directories, logs and ports, and the HTTP, MQTT and PostgreSQL servers."""
