"""What all other folders build on. Nothing here judges or runs a migration.

``internals.py`` has the uses of Django's private API. ``provenance.py`` tells whose
code an operation runs. ``output.py``, ``grouping.py`` and ``diagnosis.py`` are for
messages, and ``memo.py`` keeps results from one tenant to the next.
"""
