"""Collect the errors and warnings for a deployment. Start with ``examination.py``.

``linter.py`` runs the checks on each operation. ``accepting.py`` tells users what to
add to their migrations or settings to deploy despite an error.
"""
