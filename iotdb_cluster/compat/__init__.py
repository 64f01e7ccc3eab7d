"""Code that exists only for earlier releases: their stored forms and the rules for upgrading from them.

Only this package and `meta` refer to cluster levels. All other code tests a flag of `meta.Features`.
"""
