"""Turn a recipe's code blocks into an app named `shop`, for both the test and its worker processes.

Tests use this module through the `open_recipe` fixture in conftest.py.
"""

import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from django.db import connection
from django.test.utils import isolate_apps

import testproject.shop.models

from .blocks import Page

FILE_BLOCK = re.compile(r"^```python\n# ([\w/]+\.py)[^\n]*\n(.*?)^```", re.DOTALL | re.MULTILINE)
BASE_SETTINGS = """
from tests.integration.processes.settings import *

INSTALLED_APPS = [*INSTALLED_APPS, "shop"]
TASKS["default"]["OPTIONS"]["BACKOFF"] = Backoff(base=timedelta(seconds=0.2), factor=1)
"""


def write_project(page: Page) -> None:
    """Write each block to the file that its first line names, in the page's temporary folder."""
    files = {
        "settings.py": BASE_SETTINGS,
        "shop/__init__.py": "",
        "shop/models.py": "",
        "shop/tasks.py": "from tests.project.docs.recipe_services import *\n",
    }
    for name, source in FILE_BLOCK.findall(page.path.read_text()):
        files[name] += source
    (page.folder / "shop").mkdir()
    for name, source in files.items():
        (page.folder / name).write_text(source)


@contextmanager
def install_models(page: Page) -> Iterator[None]:
    """Run the page through its models, make them importable, and create their tables until the block exits."""
    with (
        isolate_apps("testproject.shop") as apps,
        patch.object(page.module, "__name__", "testproject.shop.models"),
    ):
        if "# shop/models.py" in page.path.read_text():
            page.run(through="# shop/models.py")
    with ExitStack() as cleanup:
        for model in apps.get_models():
            cleanup.enter_context(patch.object(testproject.shop.models, model.__name__, model, create=True))
            with connection.schema_editor() as editor:
                editor.create_model(model)
            cleanup.callback(_drop_table, model)
        yield


def _drop_table(model: type) -> None:
    with connection.schema_editor() as editor:
        editor.delete_model(model)
