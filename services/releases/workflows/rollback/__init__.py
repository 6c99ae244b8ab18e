"""Restores an earlier release of a stack."""
