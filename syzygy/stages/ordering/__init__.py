"""How a migration runs out of Django's order.

Begin with ``overtaking.py``. ``split.py`` runs a migration in two parts, and
``skipping.py`` omits a constraint that the rollout removes again.
"""
