"""UNDO, SHOW UNDO and PURGE UNDO, and the job that brings back rows and series; see docs/design/undo.md."""
