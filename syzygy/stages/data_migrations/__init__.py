"""Inspect data migrations to see which models and fields they use in each direction."""
