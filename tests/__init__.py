import os

# Let manage.py use the DJANGO_SETTINGS_MODULE that a test or a nightly script gives to a subprocess.
os.environ["PGQUEUE_INHERIT_SETTINGS"] = "1"
