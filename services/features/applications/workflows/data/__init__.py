"""Protects the files that an application writes outside its volumes."""
