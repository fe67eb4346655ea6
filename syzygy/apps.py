"""Syzygy's app configuration."""

from django.apps import AppConfig


class SyzygyConfig(AppConfig):
    """App configuration that registers Syzygy's system checks."""

    name = "syzygy"
    verbose_name = "Syzygy"

    def ready(self) -> None:
        """Register the system checks by importing their module."""
        from syzygy.checks import system  # noqa: F401
