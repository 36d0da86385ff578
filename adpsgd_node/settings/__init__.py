"""Parse the values of settings: quantities, addresses, seeds and TOML files."""
