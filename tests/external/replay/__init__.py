"""Deploys the migrations of a real project week by week, on PostgreSQL.

``tox run -e replay-wagtail,replay-pretalx -- --since 2025-01-01``

The newest code of the project is installed, and the migrations of later weeks are
hidden from each rollout. No stage comes from a fallback, and all tables count as large.

The program prints each refusal and each long lock, for a person to judge. Its exit
status is 1 if a command fails, or if a release misses a column during a rollout.
"""
