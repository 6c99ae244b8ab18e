"""The decisions about releases. This package performs no I/O."""
