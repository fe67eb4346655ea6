"""Deploy a real project's migrations week by week, on PostgreSQL.

``tox run -e replay-wagtail,replay-pretalx -- --since 2025-01-01``

The project's latest code is installed, and each deployment hides the migrations from
later weeks. Stage fallbacks aren't used, and all tables are treated as large.

Each refusal and long lock is printed for you to review. The exit status is 1 if a
command fails, or if a column that a release needs is missing during a rollout.
"""
