"""Define the settings of a node, and load the secrets that they name.

`adpsgd_node.config` fills the settings from a TOML file, `ADPSGD_*` variables and flags. This package says which
settings there are, and which values they may have.

- `settings` has `NodeConfig` and its groups. The docstring of each field is also the field's help text.
- `emulation` has the group that slows nodes down on purpose, for experiments.
- `shared_settings` finds the settings that all nodes of a run must have in common.
- `join_token` packs keys, addresses and settings into one string, which is all that a further machine needs to join.
- `credentials` loads the key, the certificates and the HTTP token.
- `unknown_settings` helps to explain a name that is not a setting: one from another tool, or one that was removed.
"""
