from pathlib import Path

import pytest

from tests.support.release import LAST_FORMAT, ReleaseUnavailable, export_release


@pytest.fixture(scope="module")
def stored_format() -> int:
    return LAST_FORMAT


@pytest.fixture(scope="module")
def release_root(stored_format: int, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder that contains the released package. Without it, the tests fail, because a skip would pass CI."""
    folder = tmp_path_factory.mktemp("release")
    try:
        export_release(folder, stored_format)
    except ReleaseUnavailable as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    return folder
