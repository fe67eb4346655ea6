"""Advice that tells users how to fix a rejected migration."""
