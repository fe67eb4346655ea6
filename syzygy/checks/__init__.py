"""Find what breaks a release or locks a table, before a migration runs.

Three commands use the same findings, which ``rollout.py`` collects for a schedule:

``system.py``
    ``manage.py check``, which also validates the settings.
``review.py``
    ``check_migrations``. ``git.py`` selects the files of a pull request, ``locks.py``
    asks the plan about their locks, and ``formats.py`` prints the report.
``pre_deploy.py``
    What ``migrate --pre-deploy`` refuses, and what it warns of.

Begin with ``per_operation/``, which has the checks on one operation, and ``linter.py``,
which calls each check with a ``LintedOperation`` from ``operation.py``. ``registry.py``
lists all checks, and ``explanations.py`` documents the other codes. ``findings.py`` has
the result of a check, and ``source.py`` reads ignore comments.

About files
    ``edited.py`` and ``missing.py``. ``saves.py`` finds a ``save()`` in their code.
About a whole rollout
    ``copies.py`` finds a copy of what is dropped, and ``third_party.py`` refuses it in
    files that the project can't edit. ``gaps.py`` and ``shared_keys.py`` are about
    constraints, ``foreign_keys.py`` about new keys, and ``forgotten_keys.py`` about
    those that leave only the state. ``problems.py`` reports the errors of the stage
    classifier, and ``risks.py`` what a project has accepted.
About rows
    ``conversions.py`` finds the values that a conversion loses, and ``missed_rows.py``
    the rows that a data migration has missed. ``rows_at_stake.py`` words the warnings
    that a deployment repeats.
Advice
    ``mixed_migrations.py`` for a mixed migration, and ``accepting.py`` for accepting an
    error.

``django.setup()`` imports this file, so it imports nothing.
"""
