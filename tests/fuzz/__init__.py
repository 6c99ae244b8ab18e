"""Fuzz tests with one target for each parser of external data.

Every test run tries a few examples, and ``python -m tests.fuzz`` tries many.
"""
