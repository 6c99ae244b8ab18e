"""Builds an application image from a source directory, with one builder for each language."""
