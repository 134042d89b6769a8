"""An example shop project, used by the demo and the test suite."""

from pathlib import Path

MANAGE = Path(__file__).resolve().parent.parent / "manage.py"
