"""All lab scenarios, in execution order."""

from ..scenario import Scenario
from . import (
    answers,
    claiming,
    connections,
    double_run,
    environment,
    exactly_once,
    failover,
    half_open,
    kills,
    leases,
    limits,
    locks,
    network,
    pauses,
    planner,
    soak,
    workflows,
)

ALL: list[Scenario] = [
    scenario
    for module in (
        claiming,
        leases,
        double_run,
        planner,
        exactly_once,
        kills,
        pauses,
        network,
        connections,
        locks,
        limits,
        workflows,
        answers,
        environment,
        failover,
        half_open,
        soak,
    )
    for scenario in module.scenarios.all
]
