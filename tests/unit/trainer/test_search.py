"""The search of the heap finds the objects of a class and of its subclasses, however many these are."""

from __future__ import annotations

import pytest

from adpsgd_node.trainer.search import FEW_CLASSES, instances_of


@pytest.mark.parametrize("count", [2, 2 * FEW_CLASSES])
def test_each_object_of_a_class_or_a_subclass_is_found_once(count: int) -> None:
    class Base:
        __slots__ = ("value",)

    kinds = [type("Child", (Base,), {}) for _ in range(count)]
    kinds += [Base, type("Grandchild", tuple(kinds[:2]), {})]
    objects = [kind() for kind in kinds]
    assert sorted(map(id, instances_of(Base))) == sorted(map(id, objects))
