"""Benchmarks, in one folder for each question: `python -m benchmarks.FOLDER.NAME [--json FILE] [--quick]`.

The speed of a machine varies over time, so the variants of a benchmark take turns and are compared within one run.
"""
