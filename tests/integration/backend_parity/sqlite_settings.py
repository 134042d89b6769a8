"""The settings of a project that has no PostgreSQL where its tests run."""

SECRET_KEY = "only-for-tests"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "django_pgqueue", "testproject.shop"]
TASKS = {
    "default": {
        "BACKEND": "django_pgqueue.testing.ImmediateBackend",
        "QUEUES": ["default", "receipts", "reports"],
        "OPTIONS": {"MAX_ATTEMPTS": 5},
    }
}
USE_TZ = True
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
