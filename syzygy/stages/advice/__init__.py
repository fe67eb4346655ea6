"""Tell users why a migration is rejected and how to fix it.

Start with ``unsafe_reasons.py``, which words the reasons why neither stage is safe.
"""
