"""`iotdb import` and `iotdb export`. The file formats are in `files`."""
