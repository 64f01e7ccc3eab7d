"""The benchmark that compares an installation of many years with a young one."""
