"""The syntax tree of SELECT and of multi-row INSERT, which all grammars produce."""
