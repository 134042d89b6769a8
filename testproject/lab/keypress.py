"""Reads a single key press for the `--step` option."""

import sys

try:
    import termios
    import tty
except ImportError:  # Without termios, read a whole line instead.
    termios = tty = None  # type: ignore[assignment]


def wait_for_key() -> None:
    """Wait for a key press, or for a line if stdin is not a terminal."""
    if termios is None or not sys.stdin.isatty():
        sys.stdin.readline()
        return
    terminal = sys.stdin.fileno()
    before = termios.tcgetattr(terminal)
    try:
        tty.setcbreak(terminal)
        sys.stdin.read(1)
    finally:
        termios.tcsetattr(terminal, termios.TCSADRAIN, before)
