"""Define the settings of one node; `config.compose` fills them from a TOML file, `ADPSGD_*` and flags.

The text under each field is its description in `--help-all` and docs/reference/settings.md.
"""

from __future__ import annotations

import dataclasses
import enum
import re
import socket
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, ClassVar

from adpsgd_node.core.algorithms.baselines.a_psgd import MAX_SERVERS
from adpsgd_node.core.algorithms.baselines.world import MAX_WORLD
from adpsgd_node.core.exchange.encoding import CodecChoice
from adpsgd_node.core.topology import split
from adpsgd_node.core.topology.graphs import Custom
from adpsgd_node.daemon.config.emulation import EmulationConfig
from adpsgd_node.daemon.config.unknown_settings import OTHER_NAMES, REMOVED
from adpsgd_node.ids import MAX_NAME_LENGTH, Address, valid_name
from adpsgd_node.settings import address
from adpsgd_node.settings.address import MAX_SEEDS, SEED_FORMS, SeedKind, parse_seed
from adpsgd_node.settings.auto_options import MAX_NAMES, AutoOptions, is_variable
from adpsgd_node.settings.quantity import COUNT, Bytes, BytesPerSecond, Percent, Seconds, Share
from adpsgd_node.settings.setting import SettingError, SpaceSeparated, choice
from adpsgd_node.telemetry.log import LogFormat, LogLevel
from adpsgd_node.text import binary_size
from adpsgd_node.tracking.tracker import TrackerName
from adpsgd_node.wire.limits import MAX_TOTAL, MAX_WINDOW

DEFAULT_LISTEN = Address("127.0.0.1:7400")
NO_ADDRESS = Address("")

HTTP_PORT_OFFSET = 1000
"""Distance of the default HTTP port from the gRPC port."""

MIN_CHUNK_BYTES = 4 << 10
MAX_CHUNK_BYTES = 16 << 20
CHUNK_ALIGNMENT_BYTES = 4096
DEFAULT_WINDOW = 6
MAX_INBOUND = 2
"""k overlapping exchanges of one node have eigenvalue (1-k)/2: one outbound and three inbound would diverge."""
MAX_EXCHANGES_PER_STEP = 16.0
MAX_SLOWDOWN = 100.0
MAX_EDGES = 100_000
MAX_RESTARTS = 1000
MAX_AWAITED_NODES = 1024
UNFINISHED_EXIT_CODE = 75
"""EX_TEMPFAIL of sysexits.h: nothing has failed for good, and the same command continues the work."""
MAX_EXIT_CODE = 125
"""Shells and container engines give larger codes meanings of their own."""
MAX_DONORS = 16
MIN_DONOR_BYTES_PER_S = 64 << 10
MAX_BYTES_PER_S = 1 << 40
MIN_BANDWIDTH = 256 << 10
"""The speed that `core.exchange.rate` expects at least of a peer that it has not measured yet."""
MAX_STEPS = 10**12
"""Largest `--steps`. The samples of so many steps still fit into the run's counters."""
MAX_CHECKPOINTS = 100
MIN_SHARD_BYTES = 1000
MAX_SHARD_BYTES = 1 << 40
MAX_SEED = (1 << 63) - 1
MAX_WAIT_S = 7 * 24 * 3600.0
"""Upper limit of every setting that is a time."""

_RandomSeed = Annotated[
    int, dataclasses.replace(COUNT, expected="a whole number (addresses of nodes to join belong in --seeds)")
]

_LOOPBACK = (
    "an address that only this machine can reach, such as 127.0.0.1:7400, because this node has no --key-file. To "
    "train with other machines, add --invite, or start all nodes with the same --key-file, which `adpsgd-node key new "
    "run.key` creates. To let anyone connect, give --insecure"
)
"""What an address must be while nothing protects the node."""


class AlgorithmName(enum.Enum):
    AD_PSGD = enum.auto()
    D_PSGD = enum.auto()
    A_PSGD = enum.auto()
    ALLREDUCE = enum.auto()


class TopologyName(enum.Enum):
    COMPLETE = enum.auto()
    RING = enum.auto()
    EXPONENTIAL = enum.auto()
    HYPERCUBE = enum.auto()
    CUSTOM = enum.auto()


class PairingName(enum.Enum):
    """Which nodes start exchanges."""

    ANY = enum.auto()
    BIPARTITE = enum.auto()


class MembershipPreset(enum.Enum):
    """Timeouts of the failure detector; `core.membership.config` has the numbers."""

    LOCAL = enum.auto()
    LAN = enum.auto()
    WAN = enum.auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkConfig:
    """Addresses, seeds and credentials of a node."""

    listen: Address = DEFAULT_LISTEN
    """`host:port` on which this node listens for other nodes (gRPC); port 0: any free port. With `--invite` or a join
    token, the default is `0.0.0.0:7400`; a node with a token takes a free port if 7400 or 8400 is in use."""
    advertise: Address = NO_ADDRESS
    """`host:port` at which other nodes reach this one; empty: that of `--listen`, or for `0.0.0.0` this machine's
    address on the route to its seeds, else on its default route. A joining node then changes to the address at which
    its seed can connect to it, if that differs. With `--invite` or a join token on vast.ai or RunPod, the default is
    the public address of the mapped port."""
    http: Address = NO_ADDRESS
    """`host:port` of the status page, /status (JSON), /metrics, /healthz and /readyz. Empty: reachable from this
    machine only, on the port of `--listen` + 1000 (any free port if that is 0). Without `--http-token-file`, everyone
    who can connect can read it."""
    http_token_file: Path | None = None
    """File with a token that HTTP requests need, as `Authorization: Bearer TOKEN`, except for /healthz and /readyz. The
    status page asks for it."""
    seeds: SpaceSeparated = ()
    """Nodes of the run to join, at most 64, of which one must be up: `host:port`, `dns+a://name:port` (all addresses of
    the name) or `dns+srv://_gossip._tcp.name`. A host alone has the port of `--listen`, or else 7400. Empty: start the
    run, or resume it from a checkpoint."""
    key_file: Path | None = None
    """File with the run's key, from `adpsgd-node key new run.key`. Only nodes with this key can join, and their traffic
    is encrypted."""
    tls_cert: Path | None = None
    """This node's certificate as PEM, from your own certificate authority; used instead of `--key-file`. Its DNS names
    must include the node's name. A seed's certificate must also be valid for its host as written in `--seeds`."""
    tls_key: Path | None = None
    """Private key of `--tls-cert`, as PEM."""
    tls_ca: Path | None = None
    """Certificates of the authorities that this node trusts, as PEM. While you replace an authority, list both."""
    insecure: bool = False
    """Accept other machines without a key or encryption: everyone who can connect can read and change the model."""
    join_timeout_s: Seconds = 300.0
    """Seconds to try the seeds, and with `a-psgd` to wait for the servers, before giving up; 0: no limit."""
    outbound_only: bool = False
    """Other nodes cannot connect to this one (NAT, firewall): it connects to them instead. A node without `--advertise`
    usually finds that out by itself when it joins."""
    membership: MembershipPreset = MembershipPreset.LAN
    """Timeouts for detecting failed nodes: `local` (one machine), `lan` or `wan`."""

    def __post_init__(self) -> None:
        host, port = split_address("listen", self.listen)
        self._check_keys()
        if not (self.secure or self.insecure or address.is_loopback(host)):
            raise SettingError("listen", self.listen, _LOOPBACK)
        if self.advertise:
            advertised_host, advertised_port = split_address("advertise", self.advertise)
            if advertised_port == 0 or address.is_wildcard(advertised_host):
                raise SettingError(
                    "advertise",
                    self.advertise,
                    "a host and port to which other nodes can connect, such as 10.0.0.11:7400",
                )
        if self.http:
            split_address("http", self.http)
        elif port + HTTP_PORT_OFFSET > 65535:
            expected = f"an address, because the default port {port} + {HTTP_PORT_OFFSET} is above 65535"
            raise SettingError("http", "", expected)
        if len(self.seeds) > MAX_SEEDS:
            expected = f"at most {MAX_SEEDS}; the address of one running node is enough"
            raise SettingError("seeds", f"{len(self.seeds)} addresses", expected)
        usual_port = port or address.split_address(DEFAULT_LISTEN)[1]
        object.__setattr__(self, "seeds", tuple(address.with_port(seed, usual_port) for seed in self.seeds))
        for seed in self.seeds:
            _check_seed(seed, dialed_by_outbound_only=self.outbound_only and not (self.secure or self.insecure))
        if self.outbound_only and not self.seeds:
            expected = "the address of another node, because --outbound-only is set and none can connect to this one"
            raise SettingError("seeds", "", expected)
        _check_range("join_timeout_s", self.join_timeout_s, 0, MAX_WAIT_S)

    @property
    def secure(self) -> bool:
        """Whether traffic between nodes is encrypted and authenticated."""
        return self.key_file is not None or self.tls_cert is not None

    @property
    def http_address(self) -> Address:
        """Address for the HTTP server to listen on."""
        if self.http:
            return self.http
        host, port = split_address("listen", self.listen)
        host = host if address.is_loopback(host) else "127.0.0.1"
        return Address(f"{f'[{host}]' if ':' in host else host}:{port + HTTP_PORT_OFFSET if port else 0}")

    def _check_keys(self) -> None:
        """Raise `SettingError` unless at most one is given: a key, all three certificate files, or `insecure`."""
        authority = {"tls_cert": self.tls_cert, "tls_key": self.tls_key, "tls_ca": self.tls_ca}
        given = [key for key, path in authority.items() if path is not None]
        if self.key_file is not None and given:
            raise SettingError(
                "key_file",
                self.key_file,
                f"no value, because {given[0]} is set too: give either key_file or {given[0]}",
            )
        if given and len(given) < len(authority):
            missing = next(key for key in authority if key not in given)
            expected = f"a file, because {given[0]} is given: tls_cert, tls_key and tls_ca are only used together"
            raise SettingError(missing, "", expected)
        if self.insecure and self.secure:
            protection = "key_file" if self.key_file else "tls_cert"
            raise SettingError(
                "insecure", True, f"false, because {protection} is given too: give either insecure or {protection}"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeConfig:
    """Partners, encoding and frequency of the exchanges in which nodes average their models."""

    topology: TopologyName = TopologyName.COMPLETE
    """Graph of the nodes that average with each other: complete, ring, exponential, hypercube or custom; the same on
    every node."""
    edges: tuple[tuple[str, str], ...] = ()
    """Pairs of node names for the custom topology: `a:b,b:c`, in TOML `[["a", "b"], ["b", "c"]]`."""
    pairing: PairingName = PairingName.ANY
    """Which nodes start exchanges: `any`; or `bipartite`: one side of the graph only answers, and each node has one
    exchange at a time. Only for `ad-psgd`, not in the complete topology; the same on every node."""
    codec: CodecChoice = CodecChoice.AUTO
    """Number format of the exchanges that this node starts during training: `fp32`; `bf16`, half the bytes; `int8` or
    `int4`, a quarter or an eighth, but `bf16` while the distance is unknown; `auto`: the faster of `bf16` and `int8`
    with each peer, `int4` at first and where `int8` is slow, `fp32` for models of up to 1 MiB. A node that chooses
    how often it exchanges sends `int8`, but beyond the local network `int4` if it exchanges more often than in every
    fourth step. `a-psgd` refuses `int8` and `int4`, and takes `auto` as `fp32`."""
    chunk_bytes: Bytes = 1 << 20
    """Size of the chunks in which the model is sent, as fp32 bytes: 4 KiB to 16 MiB, a multiple of 4096; the same on
    every node."""
    window: int | None = None
    """Chunks that a node sends before it waits for the peer's answers, 1 to 64. By default, the number follows the
    link's speed and round trip, from 2 to 24; with `a-psgd`, it is 6."""
    max_inbound: int = 2
    """Most exchanges started by peers that this node answers at a time, 1 or 2. Not for `d-psgd`."""
    exchanges_per_step: float | None = None
    """Exchanges that this node starts per training step, as far as the network and `--max-slowdown` allow; above 0, at
    most 16. By default, a run with `--adascale` averages every 1 to 200 steps, as often as that pays, and other runs
    start one exchange per step. Only for `ad-psgd`."""
    exchange_fraction: Share = 1.0
    """Part of the model, in whole chunks, that one exchange averages during training; the parts take turns. Above 0, at
    most 1; only for `ad-psgd`."""
    max_slowdown: Percent = 10.0
    """Percent by which exchanges may slow down training where they compete with the script for processors; 100: no
    limit. It includes the time that steps take to add the results of exchanges, and that a GPU waits for copies of the
    model. Regardless of it, the whole model may be averaged once in 20 steps, at most once a second. Only for
    `ad-psgd`."""
    max_bandwidth: BytesPerSecond = 0
    """Limit of the bytes per second that this node sends to all others together, 256 KiB or more; 0: no limit. Small
    control messages, such as pings, do not count. Not for `allreduce`. `adpsgd-node set` changes it while the node
    runs."""
    metered: bool = False
    """Traffic costs money even on a fast and near network, as between a cloud's zones. If the node chooses how often it
    exchanges, a model of more than 1 MiB then sends about 0.25 bytes for each parameter and step, or less."""
    clip_exchange: Share = 0.0
    """Limit R of the change in one exchange, 0 to 1: a chunk moves by at most R/2 times the smaller of its norms on the
    two nodes; 0: no limit. It does not limit the steps of `a-psgd` and `allreduce`."""
    leave_out_outliers: bool = False
    """If this node's loss stays above three times the median of two or more other nodes, it stops training and
    averaging, and copies the run's model at the end. With `ad-psgd`, a joining node averages only after this check.
    Needs `--auto`, a callback or `node.log(loss=...)`. `allreduce` refuses it, as it needs all nodes."""

    def __post_init__(self) -> None:
        if self.topology is TopologyName.CUSTOM and not self.edges:
            raise SettingError("edges", "", "pairs of node names such as a:b,b:c for topology = custom")
        if self.edges and self.topology is not TopologyName.CUSTOM:
            raise SettingError("topology", self.topology, "custom, because edges are given")
        if len(self.edges) > MAX_EDGES:
            raise SettingError("edges", f"{len(self.edges)} pairs", f"at most {MAX_EDGES} pairs")
        for one, other in self.edges:
            if not (valid_name(one) and valid_name(other)) or one == other:
                raise SettingError("edges", f"{one}:{other}", "the names of two different nodes in each pair")
        self._check_pairing()
        _check_size("chunk_bytes", self.chunk_bytes, MIN_CHUNK_BYTES, MAX_CHUNK_BYTES)
        if self.chunk_bytes % CHUNK_ALIGNMENT_BYTES:
            below = self.chunk_bytes // CHUNK_ALIGNMENT_BYTES * CHUNK_ALIGNMENT_BYTES
            expected = f"a multiple of {CHUNK_ALIGNMENT_BYTES}, such as {below} or 1MiB"
            raise SettingError("chunk_bytes", self.chunk_bytes, expected)
        if self.window is not None:
            _check_range("window", self.window, 1, MAX_WINDOW)
        _check_range("max_inbound", self.max_inbound, 1, MAX_INBOUND)
        _check_range("clip_exchange", self.clip_exchange, 0, 1)
        check_bandwidth(self.max_bandwidth)
        if not 0 < self.exchange_fraction <= 1:
            raise SettingError("exchange_fraction", self.exchange_fraction, "a number above 0, at most 1")
        if not 0 < self.max_slowdown <= MAX_SLOWDOWN:
            raise SettingError("max_slowdown", self.max_slowdown, "a percentage above 0, at most 100")
        if self.exchanges_per_step is not None and not 0 < self.exchanges_per_step <= MAX_EXCHANGES_PER_STEP:
            expected = f"a number above 0, at most {MAX_EXCHANGES_PER_STEP:g}"
            raise SettingError("exchanges_per_step", self.exchanges_per_step, expected)

    def _check_pairing(self) -> None:
        """Raise `SettingError` if bipartite pairing is impossible in the topology."""
        if self.pairing is not PairingName.BIPARTITE:
            return
        if self.topology is TopologyName.COMPLETE:
            expected = (
                "pairing = any, because bipartite splits the nodes into two groups that average only with each other, "
                "which topology = complete does not allow; topology = ring does"
            )
            raise SettingError("pairing", self.pairing, expected)
        if self.topology is TopologyName.CUSTOM:
            edges = Custom(",".join(f"{one}:{other}" for one, other in self.edges))
            if cycle := split(edges, edges.names).odd_cycle:
                expected = (
                    "pairing = any, because bipartite splits the nodes into two groups that average only with each "
                    f"other, and the edges between {', '.join(cycle)} form a cycle of odd length, which cannot be split"
                )
                raise SettingError("pairing", self.pairing, expected)


@dataclass(frozen=True, slots=True, kw_only=True)
class JoiningConfig:
    """When a new run starts, and limits for fetching the model when joining, and for sending it to joining nodes."""

    wait_for_nodes: int = 1
    """Start a new run only when the scripts of so many nodes are ready to train, 1 to 1024, however long that takes. A
    run that is continued does not wait. Give all nodes the same value, as a join token does."""
    donors: int = 3
    """Peers from which a joining node fetches the model in parallel, 1 to 16."""
    donor_bytes_per_s: BytesPerSecond = 1 << 30
    """Limit of the bytes per second that this node sends to all joining nodes together, 64 KiB or more.
    `--max-bandwidth` applies as well."""

    def __post_init__(self) -> None:
        _check_range("wait_for_nodes", self.wait_for_nodes, 1, MAX_AWAITED_NODES)
        _check_range("donors", self.donors, 1, MAX_DONORS)
        _check_size("donor_bytes_per_s", self.donor_bytes_per_s, MIN_DONOR_BYTES_PER_S, MAX_BYTES_PER_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointConfig:
    """Where, when and how many checkpoints are kept, and when a run starts from them."""

    checkpoint_interval_s: Seconds = 300.0
    """Seconds between two checkpoints during training, shortened at random by up to a fifth; the first one usually
    comes sooner. 0: only at `adpsgd-node checkpoint`, when the node leaves, and when the run ends."""
    checkpoint_keep: int = 2
    """Number of newest checkpoints to keep, 1 to 100. Older ones are deleted, unless they were trained on more
    samples. The newest one with optimizer state is always kept."""
    checkpoints: Path | None = None
    """Folder of the checkpoints; empty: `checkpoints` in the output folder."""
    cold_start_timeout_s: Seconds = 30.0
    """When no running node has the model: seconds to wait for other nodes, which may have it or a newer checkpoint; 0:
    do not wait."""
    drop_own_model: bool = False
    """If the run at the seeds was started separately, and lacks the training in this node's checkpoint: move this
    node's files aside and join that run, instead of stopping."""

    def __post_init__(self) -> None:
        _check_range("checkpoint_interval_s", self.checkpoint_interval_s, 0, MAX_WAIT_S)
        _check_range("checkpoint_keep", self.checkpoint_keep, 1, MAX_CHECKPOINTS)
        _check_range("cold_start_timeout_s", self.cold_start_timeout_s, 0, MAX_WAIT_S)


@dataclass(frozen=True, slots=True, kw_only=True)
class TargetConfig:
    """When the run ends, and how."""

    epochs: float | None = None
    """Train as far as one machine would in this many epochs. With `--adascale`, all nodes together usually pass over
    the data set more often. Needs `--auto`, a callback, `node.loader`, `node.sampler` or `join(...,
    dataset_size=...)`."""
    samples: int | None = None
    """Train until all nodes together have processed this many samples, instead of `--epochs`. If no node has
    `--epochs`, `--samples` or `--steps`, the scripts decide."""
    steps: int | None = None
    """Train as far as one machine would in this many optimizer steps, instead of `--epochs` or `--samples`."""
    tolerance: Share = 1e-3
    """Largest relative difference that may remain between two nodes' models at the end of the run."""
    finish_timeout_s: Seconds = 60.0
    """Seconds to wait after the run's last step while the models come no closer to each other; then each node writes
    its own model, and reports that they differ. A node waits up to an hour for peers that are inside `node.busy`."""
    allow_finished: bool = False
    """End with exit code 0, and not 16, if the same command has finished the run before, so that nothing is trained.
    This is for launchers that repeat their command. `--stay` implies it."""
    stay: bool = False
    """After the script has succeeded, keep serving status, metrics and the model until you stop the node."""

    def __post_init__(self) -> None:
        given = [name for name in ("epochs", "samples", "steps") if getattr(self, name) is not None]
        if len(given) > 1:
            first, second = given[:2]
            raise SettingError(
                second,
                getattr(self, second),
                f"no value, because {first} = {getattr(self, first):.15g} is set too: give either {second} or {first}",
            )
        if self.steps is not None and not 1 <= self.steps <= MAX_STEPS:
            raise SettingError("steps", self.steps, f"a whole number above 0, at most {MAX_STEPS}")
        if self.epochs is not None and not self.epochs > 0:
            raise SettingError("epochs", self.epochs, "a number above 0")
        if self.samples is not None and not 1 <= self.samples <= MAX_TOTAL:
            raise SettingError("samples", self.samples, f"a whole number above 0, at most {MAX_TOTAL}")
        if not 0 < self.tolerance <= 1:
            raise SettingError("tolerance", self.tolerance, "a number above 0, at most 1")
        _check_range("finish_timeout_s", self.finish_timeout_s, 0, MAX_WAIT_S)

    @property
    def flag(self) -> str:
        """The option that gives this node's target, for advice on how to change it."""
        given = (f"--{name}" for name in ("epochs", "samples", "steps") if getattr(self, name) is not None)
        return next(given, "--epochs or --samples")


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainerConfig:
    """How the training script joins, its restarts, and how long a node may have NaN or infinite values."""

    auto: bool = False
    """Run a script for one machine unchanged: find its model, optimizers and training loader, and join the run: a
    plain loop at its first backward pass, a `Trainer` when training begins. A script that calls `adpsgd_node.join` is
    left alone."""
    batches: tuple[str, ...] = ()
    """With `--auto`: the script's variable, as `[MODULE:]NAME`, that yields batches in a fixed order without a
    DataLoader, by `next(NAME)`, a call such as `NAME.next_batch()`, or a `for` loop. Dry iterations then get a copy of
    the last real batch, and so save their forward pass."""
    without_loader: bool = False
    """With `--auto`: train a script that draws its batches itself, although it also has an environment of Gymnasium or
    a subclass of DataLoader whose passes the node cannot see. Such a script is otherwise refused."""
    compute_calls: bool = False
    """Share only the backward passes: each node loads every batch, and computes every forward pass. This is for a
    script with state that the node cannot see. The run keeps this way."""
    repeat_calls: bool = False
    """Repeat the last real iteration in dry ones, even if the script seems to keep state from batch to batch."""
    thaw: bool = False
    """With `--auto`: average frozen parameters from the start, so that the script can unfreeze and train them later, as
    `join(..., thaw=True)` does."""
    allow_different: tuple[str, ...] = ()
    """The script's options and modules in which this node may differ from the first one, such as `data-dir,train.py`,
    or `all`. Otherwise, a new node under `--auto` is refused. A join token carries those of the first node."""
    allow_other_data: bool = False
    """Let this node train although its samples or labels differ from the run's, as when each node has its own part of
    the data. Otherwise, a node under `--auto` is refused, and a script that calls `join` gets a warning."""
    replay_epochs: bool = False
    """Make a restarted script run the validation, saving and logging of all its trained epochs again. Under `--auto`,
    it otherwise leaves these out where the node has seen that the training does not depend on them."""
    adascale: bool | None = None
    """Aim at the loss of one machine: raise the learning rate by a measured gain, and train more samples where the gain
    is too low, unless `--samples` fixes them. It is the default for an unchanged script under `--auto` without
    `--scale-lr`. Only for `ad-psgd`. The node that starts the run decides for all."""
    divide: bool | None = None
    """Let each node compute only a part of the micro-batches of a step, if the script accumulates gradients and the run
    ends sooner that way. It needs `--adascale`, and is the default for an unchanged script under `--auto`. The node
    that starts the run decides for all."""
    agree_on_epochs: bool | None = None
    """Let the nodes agree on one model wherever their scripts validate or save, or after each epoch of a loop that
    calls `join`. Under `--auto`, also give late scripts the run's best model, and let the early stopping of a plain
    loop end the run by a vote. It is the default for an unchanged script under `--auto`. Only for `ad-psgd`. Give all
    nodes the same value."""
    extra_samples: bool | None = None
    """Whether `--adascale` trains more samples than one machine where the gain is too low. By default it does, but a
    model that is mostly embeddings repeats no sample in a run of at most one epoch. `--extra-samples` lets it repeat
    some, and `--no-extra-samples` only raises the learning rate, in any run. Give all nodes the same value."""
    scale_lr: bool = False
    """Raise the learning rate gradually, up to a fixed factor for the number of nodes, instead of `--adascale`, as
    `join(..., scale_lr=True)` does. Only for `ad-psgd` and `d-psgd`."""
    max_restarts: int = 3
    """How many times in a row a failed script is restarted, 0 to 1000; a script that has run for 5 minutes starts a new
    count. Never with `allreduce`, or after some errors before the first step, such as a missing module."""
    poison_timeout_s: Seconds = 300.0
    """Seconds until a node ends because its parameters stay NaN or infinite; 0: never."""

    def __post_init__(self) -> None:
        _check_range("max_restarts", self.max_restarts, 0, MAX_RESTARTS)
        _check_range("poison_timeout_s", self.poison_timeout_s, 0, MAX_WAIT_S)
        if len(self.batches) > MAX_NAMES:
            raise SettingError("batches", f"{len(self.batches)} names", f"at most {MAX_NAMES}")
        if wrong := [name for name in self.batches if not is_variable(name)]:
            expected = "a variable of the script, such as reader, self.reader, state[reader] or package.module:reader"
            raise SettingError("batches", wrong[0], expected)
        given = [key.replace("_", "-") for key in ("batches", "without_loader", "thaw") if getattr(self, key)]
        if given and not self.auto:
            raise SettingError("auto", False, f"true, because --{given[0]} is only for a script under --auto")
        if self.compute_calls and self.repeat_calls:
            raise SettingError("repeat_calls", True, "false, because --compute-calls asks for the opposite")

    @property
    def auto_options(self) -> AutoOptions:
        return AutoOptions(
            batches=self.batches, thaw=self.thaw, replay_epochs=self.replay_epochs, without_loader=self.without_loader
        )


def default_name() -> str:
    """Return a valid node name made from the host name."""
    text = re.sub(r"[^A-Za-z0-9._-]+", "-", socket.gethostname())[:MAX_NAME_LENGTH].strip("._-")
    return text or "node"


_BASELINES = {"topic": "baselines"}
"""Lists a setting apart in help and manual, as only comparisons with other algorithms need it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """All settings of one node."""

    other_names: ClassVar[Mapping[str, str]] = OTHER_NAMES
    removed: ClassVar[Mapping[tuple[str, ...], str]] = REMOVED

    name: str = field(default_factory=default_name)
    """Name of this node, unique in the run; default: the host's name, which a node with a join token numbers if it is
    taken."""
    run: str = "default"
    """Name of the training run; nodes of different runs refuse each other."""
    output: Path | None = None
    """Folder for the model, the log and the checkpoints; empty: `runs/<run>/<name>`."""
    max_shard_size: Bytes = 0
    """Most bytes of tensors in one file of the final model and of exports, such as `5GB`: larger models are divided
    among files with an index, as in Transformers. A larger tensor gets its own file. 0: one file."""
    algorithm: AlgorithmName = field(default=AlgorithmName.AD_PSGD, metadata=_BASELINES)
    """Training algorithm, the same on every node. With `ad-psgd` steps do not wait for other nodes; with `d-psgd` each
    step waits for averaging with all neighbors, with `a-psgd` for the parameter servers, with `allreduce` for the
    average gradient of all nodes."""
    servers: tuple[str, ...] = field(default=(), metadata=_BASELINES)
    """Names of the nodes that are parameter servers with `a-psgd`, each for a part of the model; they train as well. At
    most 64, the same names in the same order on every node."""
    world_size: int = field(default=0, metadata=_BASELINES)
    """Number of nodes, only for `allreduce`: none can join later, and all must keep running. Across machines,
    `allreduce` needs `--insecure`."""
    seed: _RandomSeed = 0
    """Seed of the daemon's random choices, such as partners, not of the script's. The node's name is mixed in."""
    drain_timeout_s: Seconds = 0.0
    """Seconds for ending the script, a last exchange and a checkpoint after SIGTERM or `adpsgd-node drain`. With 0, the
    node takes 30 s, or as long as a large model's checkpoint needs."""
    unfinished_exit_code: int = UNFINISHED_EXIT_CODE
    """Exit code of a node that is stopped before it has finished the run, as by SIGTERM or `adpsgd-node drain`, 0 to
    125. It tells a scheduler to start the node again."""
    log_level: LogLevel = LogLevel.INFO
    """Lowest level of the messages in the log; `adpsgd-node set` changes it while the node runs."""
    log_format: LogFormat = LogFormat.TEXT
    """Format of the log: `text`, or `json` with one object per line, including the script's output."""
    tracker: TrackerName | None = None
    """Send what the script gives to `node.log` to `tensorboard`, `wandb` or `mlflow`, at most one value per name and
    second. Install the client first: `pip install 'adpsgd-node[wandb]'`."""
    network: NetworkConfig = field(default_factory=NetworkConfig)
    exchange: ExchangeConfig = field(default_factory=ExchangeConfig)
    joining: JoiningConfig = field(default_factory=JoiningConfig)
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    target: TargetConfig = field(default_factory=TargetConfig)
    trainer: TrainerConfig = field(default_factory=TrainerConfig)
    handicap: EmulationConfig = field(default_factory=EmulationConfig)

    def __post_init__(self) -> None:
        for key, text in (("name", self.name), ("run", self.run)):
            if not valid_name(text):
                expected = f"1 to {MAX_NAME_LENGTH} letters, digits, '.', '_' or '-'; a letter or digit at both ends"
                raise SettingError(key, text, expected)
        if self.exchange.pairing is not PairingName.ANY and self.algorithm is not AlgorithmName.AD_PSGD:
            expected = f"pairing = any, because bipartite needs algorithm = ad-psgd, not {choice(self.algorithm)}"
            raise SettingError("pairing", self.exchange.pairing, expected)
        if self.exchange.exchange_fraction != 1 and self.algorithm is not AlgorithmName.AD_PSGD:
            expected = f"1, because algorithm = {choice(self.algorithm)} always exchanges whole models"
            raise SettingError("exchange_fraction", self.exchange.exchange_fraction, expected)
        if self.trainer.adascale and self.algorithm is not AlgorithmName.AD_PSGD:
            raise SettingError("adascale", True, f"false, because it needs ad-psgd, not {choice(self.algorithm)}")
        if self.trainer.agree_on_epochs and self.algorithm is not AlgorithmName.AD_PSGD:
            expected = f"false, because it needs ad-psgd, not {choice(self.algorithm)}"
            raise SettingError("agree_on_epochs", True, expected)
        if self.trainer.divide and self.trainer.adascale is False:
            raise SettingError("divide", True, "false, because it needs adascale")
        if self.trainer.adascale and self.trainer.scale_lr:
            raise SettingError("scale_lr", True, "false, because adascale raises the learning rate already")
        self._check_world()
        self._check_servers()
        if self.max_shard_size and not MIN_SHARD_BYTES <= self.max_shard_size <= MAX_SHARD_BYTES:
            raise SettingError("max_shard_size", self.max_shard_size, "0 for one file, or 1KB to 1024GiB, such as 5GB")
        _check_range("seed", self.seed, 0, MAX_SEED)
        _check_range("unfinished_exit_code", self.unfinished_exit_code, 0, MAX_EXIT_CODE)
        _check_range("drain_timeout_s", self.drain_timeout_s or 1, 1, MAX_WAIT_S)

    def _check_world(self) -> None:
        """Raise `SettingError` unless `world_size` and the network settings fit the algorithm."""
        if self.algorithm is not AlgorithmName.ALLREDUCE:
            if self.world_size:
                expected = f"0, because nodes may join at any time with algorithm = {choice(self.algorithm)}"
                raise SettingError("world_size", self.world_size, expected)
            return
        if not 1 <= self.world_size <= MAX_WORLD:
            expected = f"the number of nodes in the run, 1 to {MAX_WORLD}, which algorithm = allreduce needs"
            raise SettingError("world_size", self.world_size, expected)
        if self.network.outbound_only:
            expected = "false, because all nodes connect to each other with algorithm = allreduce"
            raise SettingError("outbound_only", True, expected)
        if self.exchange.leave_out_outliers:
            expected = "false, because all nodes make every step together with algorithm = allreduce"
            raise SettingError("leave_out_outliers", True, expected)
        if self.network.secure:
            expected = (
                "another algorithm, because allreduce sends gradients unencrypted; to allow that, give --insecure "
                "instead of the key or certificate"
            )
            raise SettingError("algorithm", self.algorithm, expected)

    def _check_servers(self) -> None:
        """Raise `SettingError` unless `servers`, and settings that depend on it, fit the algorithm."""
        names = ",".join(self.servers)
        if self.algorithm is not AlgorithmName.A_PSGD:
            if self.servers:
                raise SettingError("servers", names, "no value, because only algorithm = a-psgd has parameter servers")
            return
        different = len(set(self.servers)) == len(self.servers) and all(map(valid_name, self.servers))
        if not (1 <= len(self.servers) <= MAX_SERVERS and different):
            expected = f"1 to {MAX_SERVERS} different node names: the parameter servers that algorithm = a-psgd needs"
            raise SettingError("servers", names, expected)
        if self.exchange.codec in (CodecChoice.INT8, CodecChoice.INT4):
            raise SettingError("codec", self.exchange.codec, "auto, fp32 or bf16 with algorithm = a-psgd")
        if self.network.outbound_only and self.name in self.servers:
            expected = "false, because this node is in --servers, and all other nodes connect to it"
            raise SettingError("outbound_only", True, expected)

    @property
    def max_restarts(self) -> int:
        """Allowed restarts of the script; 0 with allreduce, where the other nodes are in the middle of a step."""
        return 0 if self.algorithm is AlgorithmName.ALLREDUCE else self.trainer.max_restarts

    @property
    def folder(self) -> Path:
        """Output folder, also where none was set."""
        return self.output if self.output is not None else Path("runs") / self.run / self.name

    def with_absolute_folders(self) -> NodeConfig:
        """Return a copy with absolute folders: people read them in messages, in another working directory."""
        kept = self.checkpoint.checkpoints
        checkpoint = dataclasses.replace(self.checkpoint, checkpoints=None if kept is None else kept.absolute())
        return dataclasses.replace(self, output=self.folder.absolute(), checkpoint=checkpoint)


def check_bandwidth(bytes_per_s: float) -> None:
    """Raise `SettingError` if `max_bandwidth` cannot have this value."""
    if bytes_per_s and not MIN_BANDWIDTH <= bytes_per_s <= MAX_BYTES_PER_S:
        expected = f"0 for no limit, or {binary_size(MIN_BANDWIDTH)} to {binary_size(MAX_BYTES_PER_S)}"
        raise SettingError("max_bandwidth", bytes_per_s, expected)


def split_address(key: str, text: str) -> tuple[str, int]:
    """Split `host:port`. Raises `SettingError` for the setting `key`."""
    try:
        return address.split_address(text)
    except ValueError:
        raise SettingError(key, text, address.ADDRESS_FORM) from None


def _check_seed(text: str, *, dialed_by_outbound_only: bool) -> None:
    """Raise `SettingError` if an entry of `seeds` is invalid.

    dialed_by_outbound_only: whether this node is outbound-only and has neither a key nor `--insecure`.
    """
    try:
        seed = parse_seed(text)
    except ValueError:
        raise SettingError("seeds", text, SEED_FORMS) from None
    if seed.port == 0 and seed.kind is not SeedKind.SERVICE:
        raise SettingError(
            "seeds",
            text,
            "host:port with the port on which the node at that host listens, such as 7400, instead of port 0",
        )
    if dialed_by_outbound_only and not address.is_loopback(seed.host):
        # Without a key, listening on loopback keeps a node on its machine. This one dials out, so its seeds must do it.
        raise SettingError("seeds", text, _LOOPBACK)


def _check_size(key: str, value: float, low: int, high: int) -> None:
    if not low <= value <= high:
        raise SettingError(key, value, f"{binary_size(low)} to {binary_size(high)}")


def _check_range(key: str, value: float, low: float, high: float) -> None:
    if not low <= value <= high:
        unit = " seconds" if key.endswith("_s") else ""
        raise SettingError(key, value, (f"{low:g} to {high:g}" if high < 1e6 else f"{low} to {high}") + unit)
