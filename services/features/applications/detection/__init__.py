"""Reads the files of a source directory to determine its language and the command that starts it."""
