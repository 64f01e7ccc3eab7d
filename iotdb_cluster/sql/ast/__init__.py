"""The syntax tree, which is the same for all dialects: immutable values of strings, integers, enums and tuples.

`queries` and `expressions` hold SELECT, `show` holds SHOW and COUNT, and `statements` the base class and the rest.
`nesting` keeps expressions shallow.
"""
