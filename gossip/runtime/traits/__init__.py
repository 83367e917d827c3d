"""Kinds of exchange methods: how their workers start, resume, evaluate, stop and are restarted."""
