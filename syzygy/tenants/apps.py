"""The Django app."""

from django.apps import AppConfig


class TenantsConfig(AppConfig):
    """Has a label of its own, because many projects have an app "tenants"."""

    name = "syzygy.tenants"
    label = "syzygy_tenants"
    verbose_name = "Syzygy for django-tenants"
