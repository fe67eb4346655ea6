"""The checks of ``check_migrations``: find what breaks a release or locks a table.

Begin with ``checks/``, which has the checks on an operation. ``edited.py`` and
``missing.py`` check files, and ``gaps.py`` and ``foreign_keys.py`` a whole rollout. All
are listed by ``registry.py``. ``review.py`` selects the migrations, with the help of
``git.py``, ``linter.py`` runs the checks on them, and ``formats.py`` prints the
findings. Django's system checks are in ``syzygy/checks.py``.

``copies.py`` finds a copy of what is dropped, ``splits.py`` advises on mixed
migrations, and ``risks.py`` has the warnings of ``migrate --pre-deploy``.
"""
