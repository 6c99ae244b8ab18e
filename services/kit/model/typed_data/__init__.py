"""Typed values that the core and features attach to nodes and services. See design record 0042."""
