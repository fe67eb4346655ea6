"""Roll back, with ``migrate --rollback-to RELEASE`` or ``migrate APP NAME``.

Start with ``target.py``, which looks up the release that ``--rollback-to`` names and
chooses the migrations to unapply, and ``backwards.py``, which plans the steps that
unapply them. The other modules are:

- ``guards.py``: refuses a ``--rollback-to`` that would unapply the wrong migrations, or
  that's left over from an earlier rollback.
- ``irreversible.py``: finds the operations that can't be reversed.
- ``taken_over_tables.py``: finds tables whose temporary changes would be left behind
  because the rollback removes their model but not the table.
- ``warnings.py``: warns if the old release may fail or lose its writes.
- ``pending.py``: keeps track of a rollback between its two commands, and cancels it if
  a deployment comes first.

``migrate/planning/guards/`` runs these checks along with those for a deployment.
"""
