"""Finds the files that tasks of applications write outside volumes, keeps them, and moves them to volumes."""
