"""Flush and compaction: choosing the files, and the jobs that write them."""
