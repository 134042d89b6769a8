"""All lab scenarios, in execution order."""

from __future__ import annotations

from ..scenario import Scenario
from . import (
    claiming,
    dark,
    double_run,
    exactly_once,
    failover,
    flows,
    frozen,
    kills,
    limits,
    locks,
    network,
    pauses,
    planner,
    policies,
    sessions,
    soak,
    surroundings,
)

ALL: list[Scenario] = [
    scenario
    for module in (
        claiming,
        policies,
        double_run,
        planner,
        exactly_once,
        kills,
        pauses,
        network,
        sessions,
        locks,
        limits,
        flows,
        frozen,
        surroundings,
        failover,
        dark,
        soak,
    )
    for scenario in module.scenarios.all
]
