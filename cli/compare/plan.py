"""Define a comparison: which algorithms run, under which conditions, and on what task.

Besides the algorithms, a comparison may have *variants* of AD-PSGD. The user gives each variant as a label and further
options of `adpsgd-node up`.
"""

from __future__ import annotations

import argparse
import math
import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import NoReturn, get_origin

from adpsgd_cli.demo.plan import MAX_NODES, DemoPlan, Task
from adpsgd_node.config import Setting, compose, settings
from adpsgd_node.daemon.config.settings import AlgorithmName, NodeConfig, TopologyName
from adpsgd_node.errors import ConfigError
from adpsgd_node.settings.setting import SettingError, choice

BATCH = {Task.DIGITS: 32, Task.CHAR_LM: 8}
"""Batch size of one node: the default of each task's script."""

RESERVED_TASK_OPTIONS = ("--seed", "--lr", "--batch-size", "--shard", "--shards", "--shard-index", "--epochs")
"""Options of the tasks that the comparison sets itself, or whose defaults it relies on."""

MAX_FACTOR = 1000.0
MAX_CASES = 1000
REQUIRED_OPTIONS = {
    AlgorithmName.ALLREDUCE: "--world-size={nodes}",
    AlgorithmName.A_PSGD: "--servers=node-0",  # node-0 is never the slow node
}
"""Options that these algorithms require."""
WITHOUT_LINK_EMULATION = frozenset({AlgorithmName.ALLREDUCE})
"""Algorithms that send data by torch.distributed, not through the daemon."""

FORM = "LABEL: OPTIONS, such as 'local steps 4: --exchanges-per-step 0.25'"
MAX_LABEL_LENGTH = 40
LABEL = re.compile(rf"[A-Za-z0-9][A-Za-z0-9 ._+/=-]{{0,{MAX_LABEL_LENGTH - 1}}}")
"""Labels are used in tables, file names and plots."""

FIXED_SETTINGS = frozenset(
    {
        "name",
        "run",
        "output",
        "algorithm",
        "world_size",
        "seed",
        "samples",
        "epochs",
        "steps",
        "listen",
        "advertise",
        "http",
    }
    | {"seeds", "slow", "emulate_step_ms", "slow_link", "emulate_link_mbps"}
)
"""Settings that the comparison sets itself: rows that differ in them could not be compared."""


@dataclass(frozen=True, slots=True)
class Variant:
    """AD-PSGD with some settings changed."""

    label: str
    given: tuple[tuple[str, str], ...]
    """Settings by name, as text."""

    @property
    def slug(self) -> str:
        """The label as a part of a folder's name."""
        return re.sub(r"[^a-z0-9]+", "-", self.label.lower()).strip("-")

    @property
    def options(self) -> tuple[str, ...]:
        """The settings as options of `adpsgd-node up`."""
        flags = {setting.name: setting for setting in settings(NodeConfig)}
        return tuple(_option(flags[name], value) for name, value in self.given)

    def check(self, others: Mapping[str, object]) -> None:
        """Check that a node accepts these settings together with `others`. Raises `ConfigError`."""
        try:
            compose(NodeConfig, None, {**others, **dict(self.given)}, {})
        except ConfigError as error:
            raise ConfigError(f"variant {self.label!r}: {error}") from None


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise ConfigError(message)


def parse_variant(text: str) -> Variant:
    """Parse `LABEL: OPTIONS`. Raises `ConfigError` if the label or an option is not valid."""
    label, colon, options = (part.strip() for part in text.partition(":"))
    if not colon or not LABEL.fullmatch(label):
        expected = f"{FORM}; LABEL has at most {MAX_LABEL_LENGTH} letters, digits or ' ._+/=-'"
        raise SettingError("variant", text, expected)
    try:
        words = shlex.split(options)
        if not words or "--" in words:
            raise ConfigError("options are missing" if not words else "'--' is not an option")
        given = _parser().parse_args(words)
    except (ConfigError, ValueError) as error:  # ValueError of shlex: a quotation mark is missing
        raise ConfigError(f"variant {label!r}: {error}; expected {FORM}, see adpsgd-node up --help") from None
    found = {name: ",".join(value) if isinstance(value, list) else str(value) for name, value in vars(given).items()}
    if kept := FIXED_SETTINGS.intersection(found):
        names = ", ".join(setting.flag for setting in settings(NodeConfig) if setting.name in kept)
        raise ConfigError(f"variant {label!r} cannot set {names}: compare sets the same value for all rows")
    return Variant(label, tuple(found.items()))


def _parser() -> argparse.ArgumentParser:
    """Return a parser for the options of `adpsgd-node up`, without a script."""
    parser = _Parser(add_help=False, allow_abbrev=False, argument_default=argparse.SUPPRESS)
    for setting in settings(NodeConfig):
        if setting.type is bool:
            parser.add_argument(setting.flag, dest=setting.name, action=argparse.BooleanOptionalAction)
        else:
            action = "append" if get_origin(setting.type) is tuple else "store"
            parser.add_argument(setting.flag, dest=setting.name, action=action)
    return parser


def _option(setting: Setting, value: str) -> str:
    """Return a setting as an option of `adpsgd-node up`. value: as `str()` writes it."""
    if setting.type is bool:
        return setting.flag if value == "True" else f"--no-{setting.flag[2:]}"
    return f"{setting.flag}={value}"


@dataclass(frozen=True, slots=True)
class Condition:
    """How many times slower the last node computes, or its link is; 1 means not slower."""

    straggler: float = 1.0
    slow_link: float = 1.0

    def __str__(self) -> str:
        if self.slow_link != 1.0:
            return f"link {self.slow_link:g}x"
        return "none" if self.straggler == 1.0 else f"{self.straggler:g}x"


@dataclass(frozen=True, slots=True)
class Case:
    """One run: one row of the report."""

    algorithm: AlgorithmName
    condition: Condition
    seed: int
    variant: Variant | None = None
    """The variant of AD-PSGD; None for the plain algorithm."""

    def __str__(self) -> str:
        return f"{self.title}, straggler {self.condition}, seed {self.seed}"

    @property
    def title(self) -> str:
        """The algorithm, with the label of the variant."""
        return choice(self.algorithm) + (f" ({self.variant.label})" if self.variant else "")

    @property
    def folder(self) -> str:
        """Name of its folder inside the output folder."""
        variant = f"-{self.variant.slug}" if self.variant else ""
        return f"{choice(self.algorithm)}-{str(self.condition).replace(' ', '-')}-seed{self.seed}{variant}"


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparePlan:
    """The options of one comparison."""

    nodes: int = 8
    algorithms: tuple[AlgorithmName, ...] = tuple(AlgorithmName)
    variants: tuple[Variant, ...] = ()
    """Variants of AD-PSGD, each with its own row."""
    common: Variant | None = None
    """Settings that all rows share."""
    stragglers: tuple[float, ...] = (1.0, 10.0)
    """Factors by which the last node computes slower, one condition each; 1 means that it is not slower."""
    slow_links: tuple[float, ...] = ()
    """Factors by which the last node's link is slower, one condition each."""
    seeds: tuple[int, ...] = (0,)
    task: Task = Task.DIGITS
    samples: int = 60_000
    """Samples that all nodes together process, the same in every run."""
    lr: Mapping[AlgorithmName, float] = field(default_factory=dict)
    """Peak learning rate of every node under these algorithms; under the others it is the task's own."""
    task_options: tuple[str, ...] = ()
    """Further options of the task's script, in all rows; it refuses those that it does not know."""
    topology: TopologyName = TopologyName.COMPLETE
    shard: str = "global"
    """How the nodes share the data: global, iid or dirichlet:ALPHA."""
    emulate_step_ms: float = 50.0
    """Least time that each step takes, so that a few processors can emulate many nodes."""
    link_mbps: float = 0.0
    """Rate of every node's link, in megabits per second each way; 0 means no limit."""
    time_limit_s: float = 900.0
    """Longest time for one run; after that it is stopped, and its row is marked as not complete."""
    output: Path = Path("compare-output")

    def __post_init__(self) -> None:
        if not 2 <= self.nodes <= MAX_NODES:
            raise SettingError("nodes", self.nodes, f"2 to {MAX_NODES} nodes")
        for key, values in (("algorithms", self.algorithms), ("seeds", self.seeds), ("straggler", self.stragglers)):
            if not values or len(set(values)) != len(values):
                raise SettingError(key, ",".join(map(str, values)), "at least one value, and each value only once")
        for key, values in (("straggler", self.stragglers), ("slow_link", self.slow_links)):
            for factor in values:
                if not 1.0 <= factor <= MAX_FACTOR:
                    raise SettingError(key, factor, f"factors from 1 (none) to {MAX_FACTOR:g}, such as none,2,10")
        if self.samples < 1:
            raise SettingError("samples", self.samples, "a whole number above 0")
        for algorithm, rate in self.lr.items():
            if algorithm not in self.algorithms:
                raise SettingError("lr", f"{choice(algorithm)}={rate:g}", "an algorithm that --algorithms lists")
            if not 0.0 < rate < math.inf:
                raise SettingError("lr", rate, "a learning rate above 0")
        for word in self.task_options:
            flag = word.partition("=")[0]
            if len(flag) > 2 and any(
                own.startswith(flag) for own in RESERVED_TASK_OPTIONS
            ):  # argparse also accepts the beginning of an option
                raise SettingError("task_options", word, "only options that `adpsgd-node compare` does not set itself")
        if not 1.0 <= self.emulate_step_ms <= 60_000.0:
            raise SettingError("emulate_step_ms", self.emulate_step_ms, "1 to 60000 milliseconds")
        if self.link_mbps < 0:
            raise SettingError("link_mbps", self.link_mbps, "0 (no limit) or more megabits per second")
        if not 1.0 <= self.time_limit_s <= 86_400.0:
            raise SettingError("time_limit_s", self.time_limit_s, "1 to 86400 seconds")
        self._check_variants()
        if len(tuple(self.cases())) > MAX_CASES:
            raise SettingError(
                "seeds",
                len(self.seeds),
                f"fewer random seeds, as this comparison would take more than {MAX_CASES} runs",
            )

    def _check_variants(self) -> None:
        """Check that labels differ, and that a node accepts the options of each variant. Raises `ConfigError`."""
        slugs = [variant.slug for variant in self.variants]
        given = dict(self.common.given) if self.common else {}
        plain: dict[str, object] = {"algorithm": AlgorithmName.AD_PSGD, "topology": self.topology}
        if self.common:
            self.common.check(plain)
        for variant in self.variants:
            if slugs.count(variant.slug) > 1:
                raise SettingError(
                    "variant", variant.label, "a LABEL that no other --variant has; only letters and digits count"
                )
            variant.check(plain | given)

    @property
    def conditions(self) -> tuple[Condition, ...]:
        slow = [Condition(straggler=factor) for factor in self.stragglers]
        return (*slow, *(Condition(slow_link=factor) for factor in self.slow_links))

    def cases(self) -> Iterator[Case]:
        """Yield all runs: for each seed and condition, every algorithm and variant.

        Algorithms in `WITHOUT_LINK_EMULATION` have no run with a slow link, as the daemon cannot slow their traffic.
        """
        for seed in self.seeds:
            for condition in self.conditions:
                for algorithm in self.algorithms:
                    if condition.slow_link == 1.0 or algorithm not in WITHOUT_LINK_EMULATION:
                        yield Case(algorithm, condition, seed)
                for variant in self.variants:
                    yield Case(AlgorithmName.AD_PSGD, condition, seed, variant)

    def ideal_samples_per_s(self, condition: Condition) -> float:
        """Return the throughput of nodes that only compute and never wait.

        With a straggler that is s times slower, n nodes are as fast as n - 1 + 1/s.
        """
        one = BATCH[self.task] / (self.emulate_step_ms / 1000.0)
        return (self.nodes - 1 + 1.0 / condition.straggler) * one

    def demo(self, case: Case) -> DemoPlan:
        """Return the plan by which the nodes of one run are started."""
        slow_node = f"node-{self.nodes - 1}"
        options = [
            f"--algorithm={choice(case.algorithm)}",
            f"--samples={self.samples}",
            f"--emulate-step-ms={self.emulate_step_ms:g}",
        ]
        if case.algorithm in REQUIRED_OPTIONS:
            options.append(REQUIRED_OPTIONS[case.algorithm].format(nodes=self.nodes))
        if case.condition.straggler != 1.0:
            options.append(f"--slow={slow_node}={case.condition.straggler:g}")
        if self.link_mbps:
            options.append(f"--emulate-link-mbps={self.link_mbps:g}")
        if case.condition.slow_link != 1.0:
            options.append(f"--slow-link={slow_node}={case.condition.slow_link:g}")
        if self.common:
            options += self.common.options
        if case.variant:
            options += case.variant.options  # last, so that they override those before
        return DemoPlan(
            nodes=self.nodes,
            task=self.task,
            topology=self.topology,
            output=self.output / case.folder,
            timeout_s=self.time_limit_s,
            seed=case.seed,
            options=tuple(options),
            shard=self.shard,
            lr=self.lr.get(case.algorithm),
            task_options=self.task_options,
            target_in_options=True,
        )
