"""The table catalog at the coordinator, and the writer through which every interface stores rows in tables."""
