"""A test in virtual time fails if its code does, or if it waits for ever."""

from __future__ import annotations

import asyncio

import pytest

from support.virtual_clock import DeadlockError, run_virtual


def test_waiting_for_what_never_comes_is_a_deadlock_and_named() -> None:
    async def main() -> None:
        await asyncio.create_task(asyncio.Event().wait(), name="the-one-that-waits")

    with pytest.raises(DeadlockError, match="the-one-that-waits"):
        run_virtual(main())


def test_error_of_the_coroutine_comes_out_and_other_tasks_are_cancelled() -> None:
    ended: list[bool] = []

    async def background() -> None:
        try:
            await asyncio.sleep(1e9)  # it is ended before
        finally:
            ended.append(True)

    async def main() -> None:
        task = asyncio.create_task(background())
        await asyncio.sleep(1.0)  # until the other runs
        raise ValueError(f"with {task.get_name()} running")

    with pytest.raises(ValueError, match="running"):
        run_virtual(main())
    assert ended == [True]
