"""Find what breaks a release or locks a table, before a migration runs.

Three commands use the same findings:

``system/``
    ``manage.py check``, which also validates the settings.
``review/``
    ``check_migrations``, which reviews a pull request.
``deployment/``
    What ``migrate`` refuses and warns of.

These three build on the folders below, each of which imports only from later ones:

``rollout/``
    Collects the findings of a rollout, and says how to accept its errors.
``codes/``
    The checks themselves, each named after its code. Begin here. ``unsafe.py`` also
    reports the codes of the rules in ``stages/rules/``.
``base/``
    What a check is given, and what it returns.

``django.setup()`` imports this file, so it imports nothing.
"""
