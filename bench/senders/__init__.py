"""The benchmark of devices that publish one row at a time."""
