"""The supervisor and swarmctl commands."""

GC_THRESHOLD = 100_000
"""The garbage collector's threshold, which the entry points set.

Imports create many objects and no garbage. With the default threshold, garbage collection would take a quarter of the
startup time.
"""
