"""The settings of real projects, as source code, without their databases."""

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
from pretix.settings import *
"""


def install(*apps: str, **settings: object) -> str:
    """Return the settings of a project that has these apps, and Django's usual ones."""
    contrib = ["auth", "contenttypes", "sessions", "sites"]
    installed = [*(f"django.contrib.{name}" for name in contrib), *apps]
    settings = {"INSTALLED_APPS": installed, "SITE_ID": 1, **settings}
    return "".join(f"{name} = {value!r}\n" for name, value in settings.items())


def install_with_cms(*apps: str) -> str:
    """Return the settings of a project that has these apps, and django CMS."""
    admin = "django.contrib.admin.apps.SimpleAdminConfig"
    templates = {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "OPTIONS": {
            "context_processors": ["django.template.context_processors.request"]
        },
    }
    return install(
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


# The settings for each package of the dependency group "released-apps".
RELEASED_APPS = {
    "admin_interface": install("admin_interface", "colorfield"),
    "auditlog": install("auditlog"),
    "axes": install("axes"),
    "cities_light": install("cities_light"),
    "cms": install_with_cms(),
    "django_celery_beat": install("django_celery_beat"),
    "django_ledger": install("django_ledger"),
    "django_mailbox": install("django_mailbox"),
    "django_q": install("django_q"),
    "django_yubin": install("django_yubin"),
    "djangocms_link": install_with_cms("djangocms_link", "easy_thumbnails", "filer"),
    "djangocms_versioning": install_with_cms("djangocms_versioning"),
    "easyaudit": install("easyaudit", DJANGO_EASY_AUDIT_WATCH_MODEL_EVENTS=False),
    "filer": install("easy_thumbnails", "filer"),
    "helpdesk": install("helpdesk", HELPDESK_TEAMS_MODE_ENABLED=False),
    "hordak": install("hordak", "mptt"),
    "knox": install("knox"),
    "linkcheck": install("linkcheck", SITE_DOMAIN="example.com"),
    "oauth2_provider": install("oauth2_provider"),
    "oscar": OSCAR_SETTINGS,
    "paypal": install("paypal.pro", "paypal.standard.ipn"),
    "photologue": install("photologue", "sortedm2m"),
    "plans": install("ordered_model", "plans", "sequences", PLANS_CURRENCY="EUR"),
    "post_office": install("post_office"),
    "push_notifications": install("push_notifications"),
    "rest_framework_simplejwt": install("rest_framework_simplejwt.token_blacklist"),
    "rest_framework_tracking": install("rest_framework_tracking"),
    "schedule": install("schedule"),
    "silk": install("silk"),
    "todo": install("todo"),
    "viewflow": install("viewflow", "viewflow.workflow"),
}
# For each of these packages, the migrations that drop what an earlier one may copy.
# "migrate --pre-deploy" refuses them, unless MIGRATION_IGNORED_CHECKS names them.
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
