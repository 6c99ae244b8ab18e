"""A generated month of use: a seeded user runs two applications on installed nodes, while visitors write to them.

``steps.py`` generates the steps, ``owner.py`` performs them through ``swarmctl``, Git, and HTTP, and ``model.py`` judges
what follows, from the output of commands alone. Only the helpers that set up the hosts import the product.
``tests/chaos/test_month.py`` runs a month.
"""
