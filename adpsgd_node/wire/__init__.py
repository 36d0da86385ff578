"""Convert messages to and from bytes, and check everything that is received against named limits.

The published schema is in `proto/`, and `v1` is generated from it. Only this package imports protobuf: all other code
works with dataclasses. Decoding raises `WireError` for a message that is invalid or too large.

`rule` derives the conversion of a message from its dataclass, so that each message is declared once, with its limits
(`check`, `limits`). Chunks of the model are encoded by hand (`chunk`), as protobuf would copy their data twice.

The other modules each hold the messages of one protocol:

- Between nodes: `membership`, `code`, `framing` (exchanges), `model` (copying the model when joining), `samples`,
  `snapshot` (exports), `relay` and `baselines`.
- Between the CLI and a daemon: `admin` and `commands`.
- Between a daemon and its own trainer: `trainer`. These messages are private, and have no `.proto` file.
"""
