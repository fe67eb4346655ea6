"""What ``migrate`` refuses, or warns of, before its first step.

Begin with ``refusals.py`` and ``warnings.py``. The other modules each find one problem.
"""
