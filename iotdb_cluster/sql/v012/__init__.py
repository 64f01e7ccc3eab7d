"""The lexer, grammar and rules of 0.12 SQL. They build the same syntax tree as the current grammar."""
