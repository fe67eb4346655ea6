"""``rehearse``: a deployment in a scratch database, which both releases use.

Begin with ``run.py``. ``releases.py`` uses the models of each release, ``factory.py``
generates the rows for them, and ``causes.py`` traces a failure to its operation, with
the help of ``footprints.py``. ``scratch.py`` and ``services.py`` keep the rehearsal
away from the real database, files, mail and tasks.
"""
