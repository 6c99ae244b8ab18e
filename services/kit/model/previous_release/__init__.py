"""Everything that a rolling upgrade from 0.5.0 needs. Each release replaces this package."""
