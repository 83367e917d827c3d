"""The first import of the tests' fork server: no garbage collections until the last one, preloaded.py."""

import gc

gc.disable()
