"""Everything that other features may import from releases.

The modules are divided by their imports, so that a core or a server process doesn't load workflows or commands.
"""
