"""`iotdb accounts`: creates the accounts of a list of devices, and rotates their secrets."""
