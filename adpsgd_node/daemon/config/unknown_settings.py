"""Give helpful errors for option names that are not settings of this version.

`OTHER_NAMES` maps names that users know from other tools to this project's settings, for hints in error messages.
`RetiredConfig` rejects options that were removed, and says so.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from adpsgd_node.settings.setting import SettingError

_BY_SETTING = {
    "name": "node_name node id node_id hostname",
    "run": "run_name run_id job job_name job_id experiment",
    "log_level": "loglevel verbosity verbose debug",
    "log_format": "logformat log_json json_logs",
    "tracker": "report_to logger track log_with",
    "output": "output_dir output_folder out out_dir folder save_dir",
    "max_shard_size": "shard_size max_file_size",
    "listen": "port host address addr bind grpc_port listen_port listen_address",
    "advertise": "public_address external_address advertise_address advertised",
    "http": "http_port metrics_port metrics",
    "seeds": "peers peer neighbors neighbours seed_nodes bootstrap join master master_addr",
    "key_file": "key secret token password",
    "tls_cert": "cert certificate",
    "tls_ca": "ca ca_file",
    "join_timeout_s": "timeout",
    "topology": "graph",
    "codec": "compression precision dtype",
    "chunk_bytes": "chunk chunk_size",
    "epochs": "num_epochs max_epochs",
    "samples": "max_samples total_samples",
    "steps": "max_steps num_steps max_train_steps max_iters",
    "checkpoint_interval_s": "checkpoint_every save_every save_interval",
    "checkpoints": "checkpoint_dir checkpoint_folder ckpt_dir",
    "max_restarts": "restarts retries max_retries",
}

OTHER_NAMES: Mapping[str, str] = {other: name for name, others in _BY_SETTING.items() for other in others.split()}
"""The name of our setting, by its name in other tools."""

_GONE = "no value, because this option no longer exists: delete this option from your settings"


@dataclass(frozen=True, slots=True, kw_only=True)
class RetiredConfig:
    """Options of version 0.1.0. A settings file that turns them off is still accepted."""

    retired: ClassVar[bool] = True
    """Hidden from `--help`."""

    acceleration: bool = False
    rate_correction: float = 0.0

    def __post_init__(self) -> None:
        if self.acceleration:
            raise SettingError("acceleration", self.acceleration, _GONE)
        if self.rate_correction:
            raise SettingError("rate_correction", self.rate_correction, _GONE)
