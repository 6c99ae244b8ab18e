"""Finds what an application needs besides its code: databases, variables, a migration, and persistent files."""
