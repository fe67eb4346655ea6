"""Reasons to refuse a schedule, beyond the stages and their order."""
