"""What all other folders build on. Nothing here knows about stages or the journal.

``internals.py`` has every use of Django's private API, ``states/`` decides which
models an operation sees, and ``sql/`` reads SQL. ``code.py`` tells whose code an
operation runs. ``output.py``, ``advice.py`` and ``diagnosis.py`` are for messages, and
``memo.py`` keeps results from one tenant to the next.
"""
