"""The runner process. See README.md."""
