import pytest

# pytest otherwise shows the compared values only for assertions in test modules.
pytest.register_assert_rewrite("tests.integration.property.job_state_machine")
