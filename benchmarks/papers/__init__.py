"""Figures and tables of the papers as YAML recipes, reproduced with `gosgd train`.

`python -m benchmarks.papers` lists and runs them.
"""
