"""Shared building blocks. A check takes a ``LintedOperation`` and yields findings."""
