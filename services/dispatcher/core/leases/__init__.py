"""Keeps the lease, the record, and the notes that the tasks of a service share (``kit/model/workloads/leases.py``)."""
