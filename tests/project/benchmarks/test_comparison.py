"""How the comparison chooses each library's tuned configuration."""

import pytest

from benchmarks.comparison import get_case_name, record_fastest
from benchmarks.libraries import LIBRARIES
from benchmarks.results import Results

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("library", LIBRARIES)
@pytest.mark.parametrize("rate", [50, 200])
def test_candidate_counts_as_tuned_only_if_it_beats_the_defaults(library: str, rate: int) -> None:
    results, candidate = Results(), LIBRARIES[library].candidates[-1]
    results.add(f"orm/{library}/defaults", 100, "jobs/s")
    results.add(get_case_name("orm", library, candidate), rate, "jobs/s")
    record_fastest(results, "orm", fact="tuning")
    assert results.median(f"orm/{library}/tuned") == max(rate, 100)
    assert results.facts[f"{library} tuning"] == (candidate.describe() if rate > 100 else "1 × defaults")
