"""What most folders build on. Nothing here judges or runs a migration.

``internals.py`` has the uses of Django's private API. ``provenance.py`` tells whose
code an operation runs. ``memo.py`` keeps results from one tenant to the next.

``output.py`` prints during a step, and ``error_messages.py`` replaces tracebacks.
"""
