"""Reads and writes the rows of tables: backfills, conversions and verifications."""
