from pathlib import Path

import pytest

from tests.support.release import ReleaseUnavailable, export_release


@pytest.fixture(scope="session")
def release_root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a folder that contains the released package. Without it, the tests fail, because a skip would pass CI."""
    folder = tmp_path_factory.mktemp("release")
    try:
        export_release(folder)
    except ReleaseUnavailable as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None
    return folder
