"""The I/O of the runner process."""
