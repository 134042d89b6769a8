"""Give each forked child its own random numbers, as if it had imported the project itself.

A child inherits the state of every generator, and Python reseeds only the one behind `random.random()`. The worker
therefore finds the generators that the operating system has seeded, and each child reseeds them. A generator that the
project has seeded keeps its sequence.
"""

from __future__ import annotations

import random
import sys
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from ..process.open_files import find_instances

# The parameters of Python's generator, the Mersenne Twister MT19937. Each twist of its state yields STATE_WORDS words.
STATE_WORDS = 624
_SHIFT, _MATRIX, _TOP_BIT, _WORD = 397, 0x9908B0DF, 0x8000_0000, 0xFFFF_FFFF
# Undoing a twist takes about half a millisecond. A generator that has had more twists counts as unseeded.
MAX_TWISTS = 100
# NumPy takes 128 bits from the operating system. The chance that its number is smaller than this range is 2**-40.
NUMPY_ENTROPY = range(2**88, 2**128)


class UnseededGenerators:
    """The random generators among `objects` that the project has not seeded. Create this before the fork."""

    def __init__(self, objects: Sequence[object]) -> None:
        generators = find_instances(objects, random.Random)
        self._python = [
            each for each in generators if not isinstance(each, random.SystemRandom) and not is_seeded(each)
        ]
        self._numpy: Any = sys.modules.get("numpy.random")
        self._sequences: list[Any] = []
        self._bit_generators: list[Any] = []
        self._legacy_generators: list[Any] = []
        numpy: Any = self._numpy
        if not hasattr(numpy, "BitGenerator"):  # NumPy is not imported, or is older than 1.19.
            return
        found = find_instances(objects, numpy.SeedSequence, numpy.BitGenerator, numpy.RandomState)
        self._sequences = [
            each
            for each in find_instances(found, numpy.SeedSequence)
            if isinstance(each.entropy, int) and each.entropy in NUMPY_ENTROPY
        ]
        ids = set(map(id, self._sequences))
        self._bit_generators = [
            each for each in find_instances(found, numpy.BitGenerator) if id(each._seed_seq) in ids
        ]
        self._legacy_generators = [
            each
            for each in find_instances(found, numpy.RandomState)
            if id(each._bit_generator._seed_seq) in ids
        ]

    def reseed(self) -> None:
        """Reseed the generators in place, and NumPy's global one. Call this in a new child."""
        for generator in self._python:
            random.Random.seed(generator)
        for sequence in self._sequences:  # Generator.spawn() derives its generators from these.
            sequence.__init__(**{**sequence.state, "entropy": None})
        for bit_generator in self._bit_generators:
            # Another library's generator may need more arguments.
            if type(bit_generator).__module__.startswith("numpy."):
                bit_generator.state = type(bit_generator)(bit_generator._seed_seq).state
        for legacy in self._legacy_generators:  # Each may have a normal variate in reserve.
            legacy.set_state({**legacy.get_state(legacy=False), "has_gauss": 0})
        if self._numpy is not None:
            self._numpy.seed()


def is_seeded(generator: random.Random) -> bool:
    """Return whether a generator was given a seed, which Python does not record.

    The first state is computed from STATE_WORDS words: either a seed that is repeated to that length, or as many words
    from the operating system. That computation and each twist are reversible, so the repetition can be found again.
    """
    *state, position = random.Random.getstate(generator)[1]
    is_unused = state[0] == _TOP_BIT and position == STATE_WORDS
    for _ in range(1 if is_unused else MAX_TWISTS + 1):
        words = _recover_seed_words(state)
        if len(words) - len(set(words)) > 16:  # Among random words, even one repetition is rare.
            return True
        _undo_twist(state)
    return False


def _mix(word: int, factor: int) -> int:
    return (word ^ word >> 30) * factor & _WORD


def _build_state_before_seeding() -> list[int]:
    state = [19650218]
    for index in range(1, STATE_WORDS):
        state.append(_mix(state[-1], 1812433253) + index & _WORD)
    return state


_STATE_BEFORE_SEEDING = _build_state_before_seeding()


def _recover_seed_words(state: list[int]) -> list[int]:
    """Undo the two passes that mix a seed into the state. Omit the first words, which each pass visits twice."""
    first_pass = [
        (word + index & _WORD) ^ _mix(previous, 1566083941)
        for index, (previous, word) in enumerate(pairwise(state[2:]), start=3)
    ]
    return [
        word - (initial ^ _mix(previous, 1664525)) & _WORD
        for initial, (previous, word) in zip(_STATE_BEFORE_SEEDING[4:], pairwise(first_pass), strict=True)
    ]


def _undo_twist(state: list[int]) -> None:
    """Restore the previous state in place. A twist combines each word's top bit with the next word's other bits."""

    def recover_bits(index: int) -> int:
        word = state[index] ^ state[(index + _SHIFT) % STATE_WORDS]
        return (word ^ _MATRIX) << 1 | 1 if word & _TOP_BIT else word << 1

    for index in reversed(range(STATE_WORDS)):
        state[index] = recover_bits(index) & _TOP_BIT
        state[index] |= recover_bits(index - 1) & ~_TOP_BIT & _WORD
