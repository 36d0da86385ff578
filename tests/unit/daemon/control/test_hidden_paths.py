"""Paths are found inside sentences, and the rest of a sentence stays."""

from __future__ import annotations

import pytest

from adpsgd_node.daemon.control.hidden_paths import HIDDEN, without_paths


@pytest.mark.parametrize(
    ("sentence", "path"),
    [
        ("cannot write {}: No space left on device", "/home/me/runs/default/a"),
        ("the model is in {}. Copy it to a/b", "/home/me/model.safetensors"),
        ("the disk of {} does not answer", "/mnt/c/Users/Jo Doe/My Secret Project/runs"),
        ("[Errno 2] No such file or directory: '{}'", "/data/my file.csv"),
        ("its key ({}) is damaged", "~/keys/run.key"),
        ("type --key-file={} again", "../run.key"),
        ("its key {} is damaged", "runs/.adpsgd-private/run.key"),
        ("b trains with other code in {}, and so on", "models/net.py"),
        ("path:{}", "/srv/\udce9t\udce9"),
        ("{}", "/volume/my model"),
    ],
)
def test_a_path_is_hidden(sentence: str, path: str) -> None:
    assert without_paths(sentence.format(path)) == sentence.format(HIDDEN)


@pytest.mark.parametrize(
    "text",
    [
        "it sends 3.5 MB/s, and trains 3/4 of 20 samples/s.",
        "open http://gpu-a:8400/status, or ask dns+a://adpsgd:7400 and [::1]:7400",
        "the script has loss / len(loader)",
    ],
)
def test_other_slashes_stay(text: str) -> None:
    assert without_paths(text) == text


def test_only_the_texts_of_a_json_object_change() -> None:
    status = {"logged": {"val/acc/top1": 0.5}, "problems": [{"nodes": ("a",), "problem": "see /tmp/x"}], "busy": None}
    assert without_paths(status) == {**status, "problems": [{"nodes": ["a"], "problem": f"see {HIDDEN}"}]}
