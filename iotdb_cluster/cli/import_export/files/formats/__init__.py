"""The formats that `iotdb import` reads. Each module that defines `FORMAT` adds one; see `ImportFormat`."""
