"""Call one of the site's functions with JSON arguments, and print its result as JSON. `Version.call()` runs this."""

import json
import sys
from pkgutil import resolve_name

import django

if __name__ == "__main__":
    django.setup()
    function = resolve_name(f"shop.{sys.argv[1]}")
    sys.stdout.write(json.dumps(function(*json.loads(sys.argv[2]))))
