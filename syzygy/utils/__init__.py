"""Helpers used throughout Syzygy. Nothing here checks or runs migrations.

- ``internals.py`` wraps Django's private APIs.
- ``provenance.py`` works out whether code belongs to Django, Syzygy, or the project.
- ``memo.py`` caches results from one tenant to the next.
- ``output.py`` prints messages and progress while a step is running.
- ``error_messages.py`` replaces tracebacks with short messages.
"""
