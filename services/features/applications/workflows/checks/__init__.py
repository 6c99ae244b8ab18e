"""Checks the running tasks of an application. The leader imports this package, so it must not import the builders."""
