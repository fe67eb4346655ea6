"""Benchmarks to run by hand. Each module's docstring explains how."""
