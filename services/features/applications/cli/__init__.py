"""The commands for applications."""
