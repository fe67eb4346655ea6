"""The checks of ``check_migrations``: find what breaks a release or locks a table.

Begin with ``checks.py``, which has the checks on an operation. ``edited.py`` and
``missing.py`` are the two checks on files. ``review.py`` selects the migrations, with
the help of ``git.py``, ``linter.py`` runs the checks on them, and ``formats.py`` prints
the findings. Django's system checks are in ``syzygy/checks.py``.

``long_locks.py`` predicts long locks. ``copies.py`` finds a copy that a drop makes
incomplete, with the help of ``stages/references.py``. ``risks.py`` has the warnings of
``migrate --pre-deploy``. ``gaps.py`` checks replaced constraints, and ``splits.py``
advises on mixed migrations.
"""
