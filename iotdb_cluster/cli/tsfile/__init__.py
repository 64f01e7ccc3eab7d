"""Reads Apache IoTDB's data files (TsFile formats 3 and 4) and their deletion files.

`directory` finds and orders the files, and `reader` yields the points of one. The format has no checksums, so every
page is compared with the statistics that the file stores for it. All invalid input raises `TsFileError`.
"""
