"""Checks that make ``migrate`` stop or print a warning before its first step.

Start with ``errors.py`` and ``warnings.py``. Each of the other modules detects one
kind of problem.
"""
