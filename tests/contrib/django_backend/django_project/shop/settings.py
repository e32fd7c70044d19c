import json
import os

SECRET_KEY = "test"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "shop.urls"
INSTALLED_APPS = ["raftq.contrib.django", "shop"]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = json.loads(os.environ["SHOP_DATABASES"])
TASKS = json.loads(os.environ["SHOP_TASKS"])
if "outbox" in TASKS["default"]["OPTIONS"]:
    INSTALLED_APPS.append("raftq.contrib.django.outbox")
