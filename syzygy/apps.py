"""The Django app."""

from django.apps import AppConfig


class SyzygyConfig(AppConfig):
    """Registers the system checks."""

    name = "syzygy"
    verbose_name = "Syzygy"

    def ready(self) -> None:
        """Import the checks, which registers them."""
        from syzygy.checks import system  # noqa: F401
