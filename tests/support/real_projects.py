"""Source code for the settings of real projects, excluding ``DATABASES``."""

COMMON_SETTINGS = """
SECRET_KEY = "not a secret"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
STATIC_URL = "/static/"
"""
WAGTAIL_SETTINGS = """
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.postgres",
    "taggit",
    "wagtail",
    "wagtail.admin",
    "wagtail.contrib.forms",
    "wagtail.contrib.redirects",
    "wagtail.contrib.search_promotions",
    "wagtail.contrib.simple_translation",
    "wagtail.documents",
    "wagtail.embeds",
    "wagtail.images",
    "wagtail.search",
    "wagtail.users",
]
WAGTAILADMIN_BASE_URL = "http://localhost"
"""
OSCAR_SETTINGS = """
import oscar
from oscar.defaults import *

INSTALLED_APPS = [*oscar.INSTALLED_APPS]
HAYSTACK_CONNECTIONS = {
    "default": {"ENGINE": "haystack.backends.simple_backend.SimpleEngine"},
}
SITE_ID = 1
# The project serves no requests, so the admin has no middleware and no templates.
SILENCED_SYSTEM_CHECKS = ["admin.E403", "admin.E408", "admin.E409", "admin.E410"]
"""
PRETALX_SETTINGS = """
import os
os.environ["PRETALX_DATA_DIR"] = os.getcwd()
from pretalx.settings import *
"""
PRETIX_SETTINGS = """
import os
os.environ["DATA_DIR"] = os.getcwd()
# pretix deletes keys from this dictionary, which is frozen in Python 3.15.
import json.decoder
json.decoder._CONSTANTS = dict(json.decoder._CONSTANTS)
from pretix.settings import *
"""


def make_settings(*apps: str, **settings: object) -> str:
    """Return the settings for a project with ``apps`` and the usual contrib apps."""
    contrib = ["auth", "contenttypes", "sessions", "sites"]
    installed = [*(f"django.contrib.{name}" for name in contrib), *apps]
    settings = {"INSTALLED_APPS": installed, "SITE_ID": 1, **settings}
    return "".join(f"{name} = {value!r}\n" for name, value in settings.items())


def install_with_cms(*apps: str) -> str:
    """Return the settings for a project with ``apps`` and django CMS."""
    admin = "django.contrib.admin.apps.SimpleAdminConfig"
    templates = {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "OPTIONS": {
            "context_processors": ["django.template.context_processors.request"]
        },
    }
    return make_settings(
        admin,
        "cms",
        "menus",
        "sekizai",
        "treebeard",
        *apps,
        LANGUAGE_CODE="en",
        LANGUAGES=[("en", "English")],
        TEMPLATES=[templates],
    )


# The settings for each package in the "released-apps" dependency group.
RELEASED_APPS = {
    "admin_interface": make_settings("admin_interface", "colorfield"),
    "auditlog": make_settings("auditlog"),
    "axes": make_settings("axes"),
    "cities_light": make_settings("cities_light"),
    "cms": install_with_cms(),
    "django_celery_beat": make_settings("django_celery_beat"),
    "django_ledger": make_settings("django_ledger"),
    "django_mailbox": make_settings("django_mailbox"),
    "django_q": make_settings("django_q"),
    "django_yubin": make_settings("django_yubin"),
    "djangocms_link": install_with_cms("djangocms_link", "easy_thumbnails", "filer"),
    "djangocms_versioning": install_with_cms("djangocms_versioning"),
    "easyaudit": make_settings("easyaudit", DJANGO_EASY_AUDIT_WATCH_MODEL_EVENTS=False),
    "filer": make_settings("easy_thumbnails", "filer"),
    "helpdesk": make_settings("helpdesk", HELPDESK_TEAMS_MODE_ENABLED=False),
    "hordak": make_settings("hordak", "mptt"),
    "knox": make_settings("knox"),
    "linkcheck": make_settings("linkcheck", SITE_DOMAIN="example.com"),
    "oauth2_provider": make_settings("oauth2_provider"),
    "oscar": OSCAR_SETTINGS,
    "paypal": make_settings("paypal.pro", "paypal.standard.ipn"),
    "photologue": make_settings("photologue", "sortedm2m"),
    "plans": make_settings("ordered_model", "plans", "sequences", PLANS_CURRENCY="EUR"),
    "post_office": make_settings("post_office"),
    "push_notifications": make_settings("push_notifications"),
    "rest_framework_simplejwt": make_settings(
        "rest_framework_simplejwt.token_blacklist"
    ),
    "rest_framework_tracking": make_settings("rest_framework_tracking"),
    "schedule": make_settings("schedule"),
    "silk": make_settings("silk"),
    "todo": make_settings("todo"),
    "viewflow": make_settings("viewflow", "viewflow.workflow"),
}
# The migrations in these packages that drop data an earlier migration may have copied.
# "migrate --pre-deploy" refuses them unless they're in MIGRATION_IGNORED_CHECKS.
ACCEPTED_COPIES = {
    "cms": [
        "cms.0028_remove_page_placeholders",
        "cms.0034_remove_pagecontent_placeholders",
        "cms.0038_alter_page_site",
        "cms.0039_remove_page_languages_alter_pageurl_unique_together",
        "cms.0042_remove_placeholderreference_placeholder_ref_and_more",
    ],
    "django_yubin": ["django_yubin.0008_auto_20200320_0407"],
    "djangocms_link": [
        "djangocms_link.0018_remove_link_anchor_remove_link_external_link_and_more"
    ],
}
