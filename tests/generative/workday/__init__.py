"""Play a developer's day with and without Syzygy, and compare the databases.

README.rst explains how to run it. ``day`` has what the developer does, and
``__main__`` is the command line. The models, their changes and the commands are those
of ``tests.generative.simulator``.
"""
