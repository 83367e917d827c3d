"""Disables garbage collection as the first import of the tests' fork server. The last one, preloaded.py, enables it."""

import gc

gc.disable()
