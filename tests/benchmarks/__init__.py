"""Measurements that are run by hand. The docstring of each module says how."""
