"""Collects the findings of a rollout. Begin with ``examination.py``.

``linter.py`` calls the checks on each operation. ``accepting.py`` says what a project
has to write to deploy despite an error.
"""
