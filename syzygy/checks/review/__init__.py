"""``check_migrations``. Begin with ``selection.py``, which builds the report."""
