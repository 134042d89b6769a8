"""The settings of the worker: the tests' own, in a package whose tasks it may import."""

from testproject.settings import *  # noqa: F403
