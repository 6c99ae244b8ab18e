"""Converts what earlier releases stored, so that the rest of the code knows only the current format.

``steps.py`` has the numbered list. A step is one of these:

- A ``StoreStep`` is a pure function from one object to its current form. The leader applies it in transactions, and a
  restore or a recovery applies it to each object of the backup.
- A ``ServiceStep`` is a store step for a service that also reads the other services.
- A ``ResourceStep`` is a store step for a resource that also reads the other resources, and the services.
- A ``DiskStep`` changes a state directory when its node starts. Each of its writes is atomic. If it raises OSError, the
  node starts anyway, and the step runs again at the next start.

Invariants:

- A step leaves current data unchanged, so it can run again after a kill at any write.
- A step never fails on data that it doesn't understand, and leaves that data as it is.
- 0.5.0 can read the result of every step, because a node whose upgrade fails returns to that version.
- A step imports only the kit. It has its own copy of each old name and layout.
"""
