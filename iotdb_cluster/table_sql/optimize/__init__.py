"""The rules that rewrite a plan so that it reads less. `rules.py` lists them in order."""
