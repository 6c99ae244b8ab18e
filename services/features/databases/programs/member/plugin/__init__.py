"""Patroni's store plugin and launcher.

These modules run in the runtime's Python. They can import only the standard library, Patroni and its
dependencies, ``core/member_record.py``, and ``kit/portable.py``.
"""
