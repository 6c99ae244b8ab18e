"""Builds the Python interpreter and the packages that an application ships with."""
