"""Backups at an interval; see docs/design/backup.md.

`commands` changes the schedule in the meta state. On the meta leader, `dispatch` finds a node for each run that
`timing` makes due, and records the outcome. On that node, `runs` backs up and prunes.
"""
