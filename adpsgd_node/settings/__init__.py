"""Parse the values of settings: quantities, addresses, seeds and TOML files.

`setting` converts one value, given as text or in TOML, to the type of its setting. `quantity` reads numbers with units,
`address` reads addresses and seeds, and `toml_file` reads a configuration file. Users type these values, so errors say
what was expected.

The settings themselves are dataclasses beside the code that uses them. `adpsgd_node.config` composes them from the
file, the environment and the flags.
"""
