"""What the checks share: each gets a ``LintedOperation``, and yields findings."""
