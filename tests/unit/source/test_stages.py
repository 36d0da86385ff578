"""A function that the script passes on after its loop may be a second stage, unless it is still running."""

from __future__ import annotations

import pytest

from support.counted_script import counted_scripts

counted = pytest.fixture(counted_scripts)


@pytest.mark.parametrize(("passed", "target"), [("setup", 40), ("fit", 0)])
def test_a_caller_that_is_passed_on_after_the_loop_is_no_second_stage(counted, passed: str, target: int) -> None:
    source = f"""
        import inspect
        def fit():
            for n in range(40):
                train()
        def save():
            inspect.signature({passed})
        def main():
            fit()
            save()
        def setup():
            main()
        setup()
        """
    counted.run(source)
    assert counted.target == target
