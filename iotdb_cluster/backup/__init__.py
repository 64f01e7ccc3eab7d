"""Backups, backup repositories and restores; see docs/design/backup.md and restore.md.

`capture` pins a consistent set of files. `repository` stores it as a snapshot, and reads that back as an
`archive.Archive`, which `restore` loads into a cluster. `creation` takes a backup, `damage` explains what a damaged one
lacks, and `commands` starts the jobs. `schedule` starts them without an operator, and `findings` says whether the
cluster is protected.
"""
