"""Settings of both releases.

``DEMO_APPS`` names the installed apps, with Syzygy or without it.
"""

import logging
import os

DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": os.environ["DEMO_DATABASE"],
        "OPTIONS": {
            "init_command": "PRAGMA synchronous=OFF",  # Don't wait for the disk.
            "timeout": 30,  # One process waits while another one writes,
            "transaction_mode": "IMMEDIATE",  # instead of failing.
        },
    }
}
INSTALLED_APPS = os.environ["DEMO_APPS"].split()
ROOT_URLCONF = "urls"
SECRET_KEY = "demo"
ALLOWED_HOSTS = ["*"]
logging.disable()  # The demo counts the requests instead.
