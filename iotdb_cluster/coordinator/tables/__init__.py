"""The table catalog and grants at the coordinator, and the writer through which all interfaces store table rows."""
