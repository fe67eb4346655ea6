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
