"""The programs that a release runs in the tasks of an application."""
