"""How a step avoids a long lock on a large table.

Begin with ``planner.py``, which takes the slow statements out of a migration.
``building.py`` has the steps that prebuild an index, a constraint or a shadow column,
``prebuilt.py`` records and drops these objects, and ``conflicts.py`` tells when one has
become useless. ``obstacles.py`` explains why a migration can't run online.
"""
