"""The `iotdb` command and its subcommands, which the scripts in `sbin/` also run."""
