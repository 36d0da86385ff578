"""The script of docs/deployment/fine-tuning-at-home.md cuts texts well, and has the options shown there."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

ROOT = Path(__file__).parents[2]
SCRIPT = ROOT / "examples/fine_tune.py"
PAGE = ROOT / "docs/deployment/fine-tuning-at-home.md"


def test_texts_are_cut_into_whole_examples() -> None:
    windows = runpy.run_path(str(SCRIPT))["windows"]

    def tokenizer(text: str, **_: object) -> dict[str, list[int]]:
        return {"input_ids": [int(digit) for digit in text]}

    def cut(most: int | None, *texts: str) -> list[list[int]]:
        return [example["input_ids"].tolist() for example in windows(tokenizer, list(texts), 3, most)]

    assert cut(None, "12", "345678") == [[1, 2, 3], [4, 5, 6]]
    assert cut(1, "12", "345678") == [[1, 2, 3]]
    assert cut(9, "12", "345678") == [[1, 2, 3], [4, 5, 6]]
    assert cut(None, "12") == []


def test_the_page_shows_options_that_the_script_has() -> None:
    shown = {
        option
        for command in re.findall(r"examples/fine_tune\.py (.*)", PAGE.read_text())
        for option in re.findall(r"(?<!\S)--[a-z][\w-]*", command)
    }
    assert shown == {"--text", "--lora", "--lr"}
    assert shown <= set(re.findall(r'"(--[a-z][\w-]*)"', SCRIPT.read_text()))
