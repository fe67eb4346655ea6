"""Play a developer's day with and without Syzygy, and compare the databases.

README.rst explains how to run it. ``day`` has the developer's activities, and
``__main__`` is the command line. The models, changes and commands come from
``tests.generative.simulator``.
"""
