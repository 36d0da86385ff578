"""What nodes hold beside the exchanged tensors is told apart by name."""

from __future__ import annotations

from adpsgd_node.core.tensor import CHANGED_BUFFER, CHANGED_PARAMETER, FrozenDigests, differing
from adpsgd_node.text import join_names

ONE, OTHER = b"11111111", b"22222222"


def test_the_same_tensors_have_the_same_digest_in_any_order() -> None:
    assert FrozenDigests({"a": ONE, "b": OTHER}).digest == FrozenDigests({"b": OTHER, "a": ONE}).digest


def test_another_value_name_or_number_of_tensors_changes_the_digest() -> None:
    digests = {
        FrozenDigests(tensors).digest for tensors in ({}, {"a": ONE}, {"a": OTHER}, {"b": ONE}, {"a": ONE, "b": ONE})
    }
    assert len(digests) == 5


def test_what_differs_is_named_on_whichever_side_it_is() -> None:
    assert differing({"a": ONE, "b": ONE, "c": ONE}, {"a": ONE, "b": OTHER, "d": ONE}) == ["b", "c", "d"]


def test_a_long_list_is_counted() -> None:
    assert join_names(["a", "b"]) == "a, b"
    assert join_names(list("abcdefg")) == "a, b, c, d, e and 2 more"


def test_a_buffer_that_changes_is_each_nodes_own_and_a_parameter_if_all_change_it() -> None:
    ours = {"passes": CHANGED_BUFFER, "teacher": CHANGED_PARAMETER, "base": CHANGED_PARAMETER}
    assert differing(ours, {"passes": ONE, "teacher": CHANGED_PARAMETER, "base": ONE}) == ["base"]
    assert differing({"passes": ONE}, {"passes": CHANGED_BUFFER}) == []
    assert differing({}, {"passes": CHANGED_BUFFER}) == ["passes"]
