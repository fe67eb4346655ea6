"""Suites that generate their own deployments. Each has a README.rst."""
