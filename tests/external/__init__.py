"""Tests that need other projects or packages, or that build and install Syzygy."""
