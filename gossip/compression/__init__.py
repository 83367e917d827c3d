"""Compressors, one per file. base.py has their interface, and loading.py the names that `exchange.compress` accepts."""
