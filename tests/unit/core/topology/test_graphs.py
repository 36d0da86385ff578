"""Who is whose neighbor in each topology, and which graphs have two sides."""

from __future__ import annotations

import itertools
import math

import pytest

from adpsgd_node.core.topology import TOPOLOGIES, Topology, metropolis_weight, split, topology_named
from adpsgd_node.core.topology.graphs import exponential_hops
from adpsgd_node.errors import ConfigError
from support.graphs import diameter

PLACED = [name for name in TOPOLOGIES if name != "custom"]
COUNTS = [2, 3, 4, 5, 7, 8, 9, 16, 17, 33]


def names(count: int) -> list[str]:
    return [f"n{index:02d}" for index in range(count)]


def edges(topology: Topology, count: int) -> set[tuple[str, str]]:
    return {(own, other) for own in names(count) for other in topology.neighbors(names(count), own)}


@pytest.mark.parametrize("count", COUNTS)
@pytest.mark.parametrize("name", PLACED)
def test_graph_is_undirected_connected_and_without_loops(name: str, count: int) -> None:
    topology = topology_named(name)
    found = edges(topology, count)
    assert all((other, own) in found and own != other for own, other in found)
    assert 1 <= diameter(topology, count) < count  # refuses a graph that is not connected
    for own in names(count):
        neighbors = topology.neighbors(names(count), own)
        assert list(neighbors) == sorted(set(neighbors))


@pytest.mark.parametrize(
    ("name", "count", "own", "neighbors"),
    [
        *((name, 1, "n00", ()) for name in PLACED),
        ("complete", 4, "n01", ("n00", "n02", "n03")),
        ("ring", 5, "n00", ("n01", "n04")),
        ("ring", 2, "n00", ("n01",)),
        ("exponential", 8, "n00", ("n01", "n03", "n05", "n07")),
        ("hypercube", 8, "n05", ("n01", "n04", "n07")),
    ],
)
def test_neighbors_are_those_of_the_graph(name: str, count: int, own: str, neighbors: tuple[str, ...]) -> None:
    assert topology_named(name).neighbors(names(count), own) == neighbors


def test_diameters_are_those_of_the_graph() -> None:
    graphs = (("ring", 1), ("complete", 9), ("ring", 9), ("hypercube", 8))
    assert [diameter(topology_named(name), count) for name, count in graphs] == [0, 1, 4, 3]


@pytest.mark.parametrize(
    ("text", "live", "own", "neighbors"),
    [
        pytest.param("n-0:n-1, n-1:n-2\n", "n-0 n-1 n-2", "n-1", ("n-0", "n-2"), id="hyphens, both directions"),
        pytest.param("a:b,b:a,a:b", "a b", "a", ("b",), id="repeated edge"),
        pytest.param("a:b,b:c,c:d,d:e", "a d e", "a", ("d",), id="the dead are stepped over"),
        pytest.param("a:b,b:c,c:d,d:e", "a d e", "d", ("a", "e"), id="from the other side too"),
        pytest.param("hub:a,hub:b,hub:c", "a b c", "a", ("b", "c"), id="star without its hub"),
        pytest.param("a:b,b:c", "a b c x", "b", ("a", "c"), id="member outside the list"),
    ],
)
def test_listed_edges_keep_the_live_members_connected(
    text: str, live: str, own: str, neighbors: tuple[str, ...]
) -> None:
    assert topology_named("custom", text).neighbors(live.split(), own) == neighbors


def test_exponential_hops_are_one_and_powers_of_two_plus_one() -> None:
    assert list(exponential_hops(18)) == [1, 3, 5, 9, 17]
    assert list(exponential_hops(17)) == [1, 3, 5, 9]
    assert list(exponential_hops(2)) == [1]
    assert list(exponential_hops(1)) == []


@pytest.mark.parametrize("count", COUNTS)
def test_hypercube_of_any_count_has_a_logarithmic_diameter(count: int) -> None:
    assert diameter(topology_named("hypercube"), count) <= math.ceil(math.log2(count))


def test_unknown_topology_is_refused_with_the_known_ones() -> None:
    with pytest.raises(ConfigError, match=r"'torus'.*complete.*exponential.*hypercube.*ring.*custom"):
        topology_named("torus")


def test_edges_for_a_named_topology_are_refused() -> None:
    with pytest.raises(ConfigError, match="ring topology takes no --edges"):
        topology_named("ring", "a:b")


def test_node_that_is_not_in_the_list_is_told_so_by_name() -> None:
    with pytest.raises(ConfigError, match=r"'x' is not in --edges.*a, b"):
        topology_named("custom", "a:b").neighbors(["a", "b", "x"], "x")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (None, "needs --edges"),
        (" , ", "is empty"),
        ("a-b", "'a-b' in --edges"),
        ("a:b:c", "'a:b:c' in --edges"),
        ("a:,b:c", "'a:' in --edges"),
        ("a:b,c:c", "connects 'c' with itself"),
        ("a:b,c:d", "'a'.*'c', 'd'"),
    ],
)
def test_bad_edges_are_refused_by_name(text: str | None, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        topology_named("custom", text)


def all_edges_cross(topology: Topology, members: list[str], active: frozenset[str]) -> bool:
    return all((own in active) != (other in active) for own in members for other in topology.neighbors(members, own))


def is_odd_cycle(topology: Topology, members: list[str], cycle: tuple[str, ...]) -> bool:
    joined = all(
        other in topology.neighbors(members, one) for one, other in zip(cycle, (*cycle[1:], cycle[0]), strict=True)
    )
    return joined and len(cycle) % 2 == 1 and len(set(cycle)) == len(cycle) >= 3


@pytest.mark.parametrize("count", [2, 4, 6, 16])
@pytest.mark.parametrize("name", ["ring", "exponential"])
def test_an_even_ring_alternates_and_so_do_the_odd_hops_of_the_exponential_graph(name: str, count: int) -> None:
    found = split(topology_named(name), names(count))
    assert found.odd_cycle == ()
    assert found.active == frozenset(names(count)[::2])


@pytest.mark.parametrize("count", range(1, 20))
def test_a_hypercube_of_any_count_has_two_sides(count: int) -> None:
    topology = topology_named("hypercube")
    found = split(topology, names(count))
    assert found.odd_cycle == ()
    assert all_edges_cross(topology, names(count), found.active)


@pytest.mark.parametrize("count", [3, 5, 9])
@pytest.mark.parametrize("name", ["ring", "exponential", "complete"])
def test_an_odd_ring_has_no_sides_and_an_odd_cycle_shows_it(name: str, count: int) -> None:
    topology = topology_named(name)
    found = split(topology, names(count))
    assert found.active == frozenset()
    assert is_odd_cycle(topology, names(count), found.odd_cycle)


def test_the_odd_cycle_of_an_edge_list_is_named() -> None:
    topology = topology_named("custom", "a:b,b:c,c:d,d:e,e:c,b:f")
    found = split(topology, list("abcdef"))
    assert sorted(found.odd_cycle) == ["c", "d", "e"]
    assert found.active == frozenset()


def test_the_larger_side_is_active_and_of_equal_ones_that_of_the_first_name() -> None:
    star = topology_named("custom", "a:b,a:c,a:d")
    assert split(star, list("abcd")).active == {"b", "c", "d"}
    assert split(star, ["a", "b"]).active == {"a"}
    assert split(star, ["a"]).active == {"a"}


def test_an_absent_member_may_take_the_sides_away_and_bring_them_back() -> None:
    square = topology_named("custom", "a:b,b:c,c:d,d:a")
    assert split(square, list("abcd")).active == {"a", "c"}
    assert split(square, list("abc")).odd_cycle, "who steps over d is joined with the other that does"


def test_of_all_graphs_of_four_members_exactly_those_without_an_odd_cycle_have_sides() -> None:
    members = list("abcd")
    pairs = list(itertools.combinations(members, 2))
    tree = {("a", "b"), ("a", "c"), ("a", "d")}
    for extra in itertools.chain.from_iterable(itertools.combinations(pairs, k) for k in range(4)):
        edges = tree | set(extra)
        topology = topology_named("custom", ",".join(f"{one}:{other}" for one, other in sorted(edges)))
        found = split(topology, members)
        colorable = any(
            all((one in side) != (other in side) for one, other in edges)
            for size in range(5)
            for side in map(set, itertools.combinations(members, size))
        )
        assert bool(found.active) is colorable
        if colorable:
            assert all_edges_cross(topology, members, found.active)
        else:
            assert is_odd_cycle(topology, members, found.odd_cycle)


@pytest.mark.parametrize(("own", "other", "weight"), [(1, 1, 1 / 2), (2, 2, 1 / 3), (1, 4, 1 / 5), (4, 1, 1 / 5)])
def test_the_end_with_more_neighbors_says_what_an_edge_weighs(own: int, other: int, weight: float) -> None:
    assert metropolis_weight(own, other) == weight
