"""App configuration for the django-tenants integration."""

from django.apps import AppConfig


class TenantsConfig(AppConfig):
    """The app config for ``syzygy.tenants``.

    It has a custom label, since many projects already have an app called "tenants".
    """

    name = "syzygy.tenants"
    label = "syzygy_tenants"
    verbose_name = "Syzygy for django-tenants"
