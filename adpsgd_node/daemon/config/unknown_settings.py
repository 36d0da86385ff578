"""List names that are no settings, but that users give: those of other tools, and those of earlier releases."""

from __future__ import annotations

from collections.abc import Mapping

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

REMOVED: Mapping[tuple[str, ...], str] = {("trainer", "counter"): "the script makes all its steps on every node"}
"""Settings that are ignored, as users have them in stored commands and files: by path, why each is not needed."""
