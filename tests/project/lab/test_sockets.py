"""The folder of a server's socket has a name that anybody can foresee: nobody may have made it before."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path

import pytest

from testproject.lab.sockets import folder_for, make_private
from testproject.lab.target import NoServer

ME = {"owner": os.geteuid(), "group": os.getegid()}


def plant_link(folder: Path) -> None:
    folder.with_name("elsewhere").mkdir(mode=0o700)
    folder.symlink_to(folder.with_name("elsewhere"))


def open_to_all(folder: Path) -> None:
    folder.mkdir()
    folder.chmod(0o777)


@pytest.mark.parametrize(
    "plant", [plant_link, open_to_all, Path.touch], ids=["a link", "open to all", "a file"]
)
def test_what_somebody_has_planted_is_refused(tmp_path: Path, plant: Callable[[Path], None]) -> None:
    folder = tmp_path / "pgqueue-1"
    plant(folder)
    with pytest.raises(NoServer, match="only the server's user can enter: remove it"):
        make_private(folder, **ME)
    assert list(tmp_path.glob("elsewhere/*")) == []


def test_a_folder_of_somebody_else_is_refused(tmp_path: Path) -> None:
    folder = tmp_path / "pgqueue-1"
    folder.mkdir(mode=0o700)
    with pytest.raises(NoServer):
        make_private(folder, owner=os.geteuid() + 1, group=os.getegid())


def test_its_own_is_used_again(tmp_path: Path) -> None:
    folder = tmp_path / "pgqueue-1"
    for _ in range(2):
        make_private(folder, **ME)
    assert folder.stat().st_mode & 0o777 == 0o700


def test_only_a_path_that_is_too_long_needs_it(tmp_path: Path) -> None:
    assert folder_for(Path("/data"), "5432") == Path("/data")
    assert folder_for(Path("/", "d" * 120), "5432") != Path("/", "d" * 120)
