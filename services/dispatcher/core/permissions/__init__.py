"""Decides what users other than admins may change. ``check.py`` is the entry point."""
