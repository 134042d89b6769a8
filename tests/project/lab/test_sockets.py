"""Tests that another user cannot hijack the server's predictably named socket directory."""

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from testproject.lab.sockets import make_private
from testproject.lab.target import NoServer

pytestmark = pytest.mark.nightly

CURRENT_USER = {"owner": os.geteuid(), "group": os.getegid()}


def create_symlink(folder: Path) -> None:
    folder.with_name("elsewhere").mkdir(mode=0o700)
    folder.symlink_to(folder.with_name("elsewhere"))


def create_world_writable_directory(folder: Path) -> None:
    folder.mkdir()
    folder.chmod(0o777)


@pytest.mark.parametrize(
    "plant",
    [create_symlink, create_world_writable_directory, Path.touch],
    ids=["symlink", "world-writable", "file"],
)
def test_unsafe_existing_socket_path_raises(tmp_path: Path, plant: Callable[[Path], None]) -> None:
    folder = tmp_path / "pgqueue-1"
    plant(folder)
    with pytest.raises(NoServer, match="only the server's user can enter: remove it"):
        make_private(folder, **CURRENT_USER)
    assert list(tmp_path.glob("elsewhere/*")) == []


def test_socket_directory_owned_by_other_user_raises(tmp_path: Path) -> None:
    folder = tmp_path / "pgqueue-1"
    folder.mkdir(mode=0o700)
    with pytest.raises(NoServer):
        make_private(folder, owner=os.geteuid() + 1, group=os.getegid())
