"""Run `tests/windows/cases.py` with CPython for Windows under Wine, against a PostgreSQL server on Linux.

Run `python -m tests.project.nightly.wine [PYTEST_OPTION ...]`, with `wine` and `micromamba` on the PATH. The exit
code is pytest's. Wine is slow under load, so run it alone.
"""

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from testproject import embedded
from tests.project.nightly.windows_python import CHANNEL, PYTHON

ROOT = Path(__file__).parents[3]
TIMEOUT_SECONDS = 1200
# pip evaluates environment markers for this machine, so it would omit colorama and tzdata.
REQUIREMENTS = "aiosmtpd colorama pytest-django pytest-timeout tzdata"
MIGRATE = "-m django migrate -v0 --settings tests.windows.settings"
PYTEST = "-m pytest -W error tests/windows/cases.py --ds tests.windows.settings --noconftest -o addopts= -v"
WINE_ENVIRONMENT = {
    "WINEDEBUG": "-all",
    # Disable the installers of Mono and Gecko, the crash dialog, and WMI, whose use by Python crashes Wine 8.
    "WINEDLLOVERRIDES": "mscoree,mshtml,winedbg.exe,wbemprox=",
}


def main() -> None:
    """Install Python and run the tests in a temporary directory."""
    with TemporaryDirectory(prefix="wine-") as name:
        folder = Path(name)
        folder.chmod(0o755)  # PostgreSQL may run as another user.
        sys.exit(run_tests(install_python(folder / "python"), folder, sys.argv[1:]))


def install_python(prefix: Path) -> Path:
    """Install CPython for Windows, this package and the tests' requirements. Return the path of python.exe."""
    create = ["micromamba", "create", "-q", "-y", *CHANNEL, f"python={PYTHON}"]
    subprocess.run([*create, "--prefix", prefix], check=True)
    target = f"--platform win_amd64 --python-version {PYTHON} --ignore-requires-python --only-binary :all:"
    install = f"-m pip install -q {target} {REQUIREMENTS}"
    package = f"{ROOT}[binary,celery,metrics,otel]"
    subprocess.run(
        [sys.executable, *install.split(), package, "--target", prefix / "Lib/site-packages"], check=True
    )
    return prefix / "python.exe"


def run_tests(python: Path, folder: Path, options: list[str]) -> int:
    """Run the commands of the workflow's Windows job, and return the exit code of the last that ran."""
    with run_postgresql(folder / "postgresql") as url:
        env = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PG"))},
            **WINE_ENVIRONMENT,
            "WINEPREFIX": str(folder / "wine"),
            "SITE_DATABASE_URL": url,
        }
        run = partial(subprocess.run, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS)

        def run_python(*arguments: str) -> int:
            # Under Wine, Python cannot start if its output is redirected to a file.
            process = run(["wine", python, *arguments], stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
            sys.stdout.buffer.write(process.stdout)
            return process.returncode

        try:
            run(["wine", "winecfg", "-v", "win10"], check=True)
            return run_python(*MIGRATE.split()) or run_python(*PYTEST.split(), *options)
        finally:
            run(["wineserver", "--kill"])  # Ends only the processes of WINEPREFIX.


@contextmanager
def run_postgresql(folder: Path) -> Iterator[str]:
    """Run a new server and yield its URL. It listens on TCP, because Wine has no Unix sockets."""
    with closing(embedded.get_server(folder)) as server:
        with socket.create_server(("127.0.0.1", 0)) as unused:
            server.tcp = unused.getsockname()[1]
        server.start()
        yield f"postgres://postgres@127.0.0.1:{server.tcp}/{server.database}"


if __name__ == "__main__":
    main()
