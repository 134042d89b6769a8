"""Keep forked children from drawing the same random numbers.

A child inherits the state of every generator, and Python reseeds only the one behind `random.random()`. Each forked
child therefore reseeds all the others. The project may rely on a generator's seed, so if its own modules hold a
generator, `runworker` spawns the children instead.
"""

import gc
import random
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import PurePath
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any

from ....conf import get_project_module_names
from ...process.open_files import find_instances

_CONTAINERS = (
    dict,
    frozendict,
    list,
    tuple,
    set,
    frozenset,
    partial,
    CellType,
    MethodType,
    BuiltinMethodType,
)


def find_generators(objects: Sequence[object]) -> list[Any]:
    """Return the objects that hold the state of one of Python's or NumPy's generators."""
    numpy: Any = sys.modules.get("numpy.random")
    types = (numpy.SeedSequence, numpy.BitGenerator, numpy.Generator, numpy.RandomState) if numpy else ()
    found = find_instances(objects, random.Random, *types)
    return [each for each in found if not isinstance(each, random.SystemRandom)]


def reseed(generators: Sequence[Any]) -> None:
    """Reseed the result of `find_generators()` in place. Call this in a new child."""
    numpy: Any = sys.modules.get("numpy.random")
    for each in generators:
        if isinstance(each, random.Random):
            random.Random.seed(each)
        elif isinstance(each, numpy.SeedSequence):  # Generator.spawn() derives its generators from this.
            each.__init__(**{**each.state, "entropy": None})
        elif isinstance(each, numpy.RandomState):  # It may have a normal variate in reserve.
            each.set_state({**each.get_state(legacy=False), "has_gauss": 0})
        # Another library's bit generator may need arguments.
        elif isinstance(each, numpy.BitGenerator) and type(each).__module__.startswith("numpy."):
            each.state = type(each)().state


def describe_project_generator() -> str | None:
    """Name a variable of the project's own modules that holds a generator, or return None.

    The search enters containers and the project's functions, classes and instances, but no library's objects.
    """
    modules = {name: vars(each) for name, each in sys.modules.copy().items() if type(each) is ModuleType}
    own = {name for name, variables in modules.items() if _is_own_module(name, variables.get("__file__"))}
    libraries = [modules[name] for name in modules.keys() - own]
    # Skip what the project has imported from a library, such as the generator behind `random.choice`.
    seen = {
        *map(id, modules.values()),
        *(id(each) for library in libraries for each in library.copy().values()),
    }
    for module in sorted(own):
        for name, value in modules[module].copy().items():
            objects = [value]
            while new := {id(each): each for each in objects if gc.is_tracked(each) and id(each) not in seen}:
                if find_generators([*new.values()]):
                    return f"{module}.{name} holds a random generator"
                seen.update(new)
                objects = gc.get_referents(*(each for each in new.values() if _can_enter(each, own)))
    return None


def _is_own_module(name: str, file: str | None) -> bool:
    if file is None or name.partition(".")[0] in sys.stdlib_module_names:
        return False
    is_installed = not {"site-packages", "dist-packages"}.isdisjoint(PurePath(file).parts)
    return not is_installed or any(f"{name}.".startswith(f"{each}.") for each in get_project_module_names())


def _can_enter(value: Any, own_modules: set[str]) -> bool:
    definition = value if issubclass(type(value), type | FunctionType) else type(value)
    return issubclass(type(value), _CONTAINERS) or getattr(definition, "__module__", None) in own_modules
