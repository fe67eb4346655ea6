"""The checks of ``check_migrations``: find what breaks a release or locks a table."""
