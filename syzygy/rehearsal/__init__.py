"""``rehearse``: a deployment in a scratch database, which both releases use.

Begin with ``run.py``. ``releases.py`` uses the models of each release, ``factory.py``
generates the rows for them, and ``causes.py`` traces a failure to its operation, with
the help of ``footprints.py``.
"""
