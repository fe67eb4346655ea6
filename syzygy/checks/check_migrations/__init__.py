"""The ``check_migrations`` command. Start with ``review.py``."""
