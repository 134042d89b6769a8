"""A forked child reseeds the generators that the project has not seeded."""

import copy
import random
from typing import Any

import pytest

from django_pgqueue.worker.pools.random_generators import (
    MAX_TWISTS,
    STATE_WORDS,
    UnseededGenerators,
    is_seeded,
)

pytestmark = pytest.mark.compat


@pytest.mark.parametrize("words", [0, 1, STATE_WORDS, STATE_WORDS + 1, STATE_WORDS * MAX_TWISTS])
@pytest.mark.parametrize(
    "seed", [None, 0, 42, -1, 2**128 - 1, 0.5, "text", b"\0" * 1000], ids=lambda s: f"{s!r:.9}"
)
def test_seed_is_recognized_after_draws(seed: Any, words: int) -> None:
    generator = random.Random(seed)
    generator.getrandbits(32 * words)
    state = generator.getstate()
    assert is_seeded(generator) == (seed is not None)
    assert generator.getstate() == state


def test_subclass_is_reseeded_without_its_own_methods() -> None:
    class Custom(random.Random):
        def getstate(self) -> Any:
            raise NotImplementedError

    generator = Custom()
    generator.gauss()
    state = random.Random.getstate(generator)
    UnseededGenerators([generator, random.SystemRandom()]).reseed()
    _, words, reserved_variate = random.Random.getstate(generator)
    assert words != state[1] and reserved_variate is None


@pytest.mark.parametrize("seed", [None, 0, 2**64, 2**200, [1, 2]])
@pytest.mark.parametrize("kind", ["MT19937", "PCG64", "PCG64DXSM", "Philox", "SFC64"])
@pytest.mark.parametrize("wrapper", ["Generator", "RandomState"])
def test_numpy_generator_is_reseeded_unless_it_has_a_seed(wrapper: str, kind: str, seed: Any) -> None:
    numpy = pytest.importorskip("numpy.random")
    sequence = numpy.SeedSequence(seed)
    bits = getattr(numpy, kind)(sequence)
    generator = getattr(numpy, wrapper)(bits)
    generator.normal()
    inherited, inherited_sequence = copy.deepcopy(generator), copy.deepcopy(sequence)
    UnseededGenerators([sequence, bits, generator]).reseed()
    assert (generator.normal() == inherited.normal()) == (seed is not None)
    first, second = (each.spawn(1)[0].generate_state(4).tolist() for each in (sequence, inherited_sequence))
    assert (first == second) == (seed is not None)
