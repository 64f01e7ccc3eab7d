"""The methods that build the syntax tree from the rules of `grammar.lark`, one module per group of statements.

A method has the name of its rule and takes the rule's children. It makes the checks that need no schema.
"""
