"""The test suite. Run its scripts from the repository root, because the stock client also installs a `tests`."""
