"""The keys of the field metadata that export writes to Parquet files and import reads."""

TYPE_KEY = b"iotdb.type"  # for a field whose Arrow type does not identify the series type
CATEGORY_KEY = b"iotdb.category"  # for a table's time, tags and attributes
