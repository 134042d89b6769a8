"""The worker finds the project's own random generators, and a forked child reseeds every generator."""

import copy
import gc
import random
import sys
from types import ModuleType
from typing import Any
from unittest.mock import Mock

import pytest

from django_pgqueue.worker.pools.forking.random_generators import (
    describe_project_generator,
    find_generators,
    reseed,
)

pytestmark = pytest.mark.compat


def describe(source: str, file: str = "/srv/shop/draws.py") -> str | None:
    """Search a process in which this source is the only module besides those of libraries."""
    module = ModuleType("draws")
    module.__file__ = file
    exec(f"import random\n{source}", vars(module))
    libraries = {name: each for name, each in sys.modules.items() if name.startswith(("random", "numpy"))}
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "modules", {**libraries, "draws": module})
        return describe_project_generator()


@pytest.mark.parametrize(
    "source",
    [
        "held = random.Random()",
        "held = random.Random(1).random",
        "held = random.Random(1).choice",
        "held = {'dice': [random.Random(1)]}",
        "class held: generator = random.Random(1)",
        "class Dice: pass\nheld = Dice()\nheld.generator = random.Random(1)",
        "def held(generator=random.Random(1)): pass",
        "held = (lambda generator: lambda: generator)(random.Random(1))",
    ],
)
def test_generator_is_found_unless_its_module_is_a_library(source: str) -> None:
    assert describe(source) == "draws.held holds a random generator"
    assert describe(source, "/venv/lib/site-packages/draws.py") is None


def test_shared_object_is_searched_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gc, "get_referents", get_referents := Mock(wraps=gc.get_referents))
    assert describe("held = [[0] * 100] * 100") is None
    assert max(len(call.args) for call in get_referents.call_args_list) == 1


def test_installed_project_is_no_library(settings: Any) -> None:
    settings.ROOT_URLCONF = "draws.urls"
    assert describe("held = random.Random()", "/venv/lib/site-packages/draws.py")


@pytest.mark.parametrize(
    "source",
    [
        "held = random.SystemRandom()",
        "from random import *",
        "held = [random.choice, random.Random]",
        "held = []; held.append(held)",
        "from django.utils.functional import SimpleLazyObject; held = SimpleLazyObject(lambda: 1 / 0)",
    ],
)
def test_other_uses_of_random_are_no_obstacle(source: str) -> None:
    assert describe(source) is None


@pytest.mark.parametrize("name", ["default_rng", "RandomState", "SeedSequence", "PCG64"])
def test_numpy_generator_is_found_unless_it_is_the_global_one(name: str) -> None:
    pytest.importorskip("numpy.random")
    assert describe(f"import numpy; held = numpy.random.{name}(1)")
    assert describe("from numpy.random import *") is None


def test_subclass_is_reseeded_without_its_own_methods() -> None:
    class Custom(random.Random):
        def getstate(self) -> Any:
            raise NotImplementedError

    generator = Custom()
    generator.gauss()
    state = random.Random.getstate(generator)
    reseed(find_generators([generator, random.SystemRandom()]))
    _, words, reserved_variate = random.Random.getstate(generator)
    assert words != state[1] and reserved_variate is None


@pytest.mark.parametrize("seed", [None, 0])
@pytest.mark.parametrize("kind", ["MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64"])
@pytest.mark.parametrize("wrapper", ["Generator", "RandomState"])
def test_numpy_generator_is_reseeded(wrapper: str, kind: str, seed: Any) -> None:
    numpy = pytest.importorskip("numpy.random")
    sequence = numpy.SeedSequence(seed)
    bits = getattr(numpy, kind)(sequence)
    generator = getattr(numpy, wrapper)(bits)
    generator.normal()
    inherited, inherited_sequence = copy.deepcopy(generator), copy.deepcopy(sequence)
    reseed(find_generators([sequence, bits, generator]))
    assert generator.normal() != inherited.normal()
    first, second = (each.spawn(1)[0].generate_state(4).tolist() for each in (sequence, inherited_sequence))
    assert first != second
