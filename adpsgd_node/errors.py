"""The tree of this project's errors; each message says who is at fault, what changed, and how to fix it.

    AdpsgdError
    +-- ConfigError            the user's options; nothing was started
    +-- JoinError              no seed could be reached in time, or the run refused this node
    |   +-- NameInUseError     another live node has this name
    |   +-- RunMismatchError   the seed belongs to another run, or speaks another protocol version
    |   +-- SchemaMismatchError  the run trains another model
    |       +-- DataMismatchError  the run trains on other samples or labels
    |           +-- ExperimentMismatchError  the run's script has other code or arguments
    +-- BindError              an address could not be bound
    +-- TrainerError           the user's script: not found, never joined, raised, restarted too often
    +-- PoisonedError          this node's own parameters or loss contain NaN or infinity
    +-- DaemonLostError        (in the trainer) its daemon is gone
    +-- ModelError             (in the trainer) this model cannot be exchanged: dtype, device, aliasing
    |   +-- DeviceError        the device or its driver does not support what a node needs
    +-- PeerLostError          a node that the algorithm cannot run without was lost; the parameters are kept
    +-- ModelMissingError      the run was trained before, but no live node has its model
    +-- RunFinishedError       the run is finished, and another script than this one finished it
    |   +-- NothingLeftError   the run is finished, and this same script finished it
    |       +-- NothingTrainedError  and the user has not allowed that
    +-- DisagreementError      at the end of the run this node's model differs from the others'; it is written
    +-- ModelBufferError       a model buffer or its layout does not fit the model
    +-- CheckpointError        a checkpoint could not be written, or an existing one cannot be used
    +-- ExportError            the average of a run's models, or the model of a checkpoint, could not be written
    +-- NoSuchNodeError        the node that a command is meant for does not run on this machine
    +-- WireError              bytes are not a valid message; the sender is at fault. State is unchanged.
    |   +-- OversizeError      a message exceeds a named limit on count, length or size
    |   +-- DamagedError       data fail their checksum: they were changed on the way, or in a node's memory
    |   +-- ImpersonationError a peer uses a name that is not in its certificate
    +-- TransportError         a call to a peer failed
        +-- UnreachableError   no connection
        |   +-- HandshakeError   a node answered, but one side rejects the other's key or certificate
        +-- DeadlineError      no answer in time
        +-- StreamBrokenError  a stream ended too early
        +-- RemoteError        the peer answered with an error of its own

`exit_code` is what `adpsgd-node up` exits with when the error ends it (see docs/reference/exit-codes.md).
"""

from __future__ import annotations

__all__ = [
    "AdpsgdError",
    "BindError",
    "CheckpointError",
    "ConfigError",
    "DaemonLostError",
    "DamagedError",
    "DataMismatchError",
    "DeadlineError",
    "DeviceError",
    "DisagreementError",
    "ExperimentMismatchError",
    "ExportError",
    "HandshakeError",
    "ImpersonationError",
    "JoinError",
    "ModelBufferError",
    "ModelError",
    "ModelMissingError",
    "NameInUseError",
    "NoSuchNodeError",
    "NothingLeftError",
    "NothingTrainedError",
    "OversizeError",
    "PeerLostError",
    "PoisonedError",
    "RemoteError",
    "RunFinishedError",
    "RunMismatchError",
    "SchemaMismatchError",
    "StreamBrokenError",
    "TrainerError",
    "TransportError",
    "UnreachableError",
    "WireError",
]


class AdpsgdError(Exception):
    """Base class of all errors that this project raises on purpose."""

    exit_code = 1


class ConfigError(AdpsgdError):
    exit_code = 2


class BindError(AdpsgdError):
    exit_code = 3


class JoinError(AdpsgdError):
    exit_code = 4


class NameInUseError(JoinError):
    exit_code = 5


class RunMismatchError(JoinError):
    exit_code = 6


class SchemaMismatchError(JoinError):
    exit_code = 7


class DataMismatchError(SchemaMismatchError):
    """The script's training data differs from the run's. The script has made no step, and the model is unchanged."""


class ExperimentMismatchError(DataMismatchError):
    """A new node's code or arguments differ from the run's. The script has made no step, and the model is unchanged."""


class PoisonedError(AdpsgdError):
    exit_code = 8


class TrainerError(AdpsgdError):
    exit_code = 9


class DaemonLostError(AdpsgdError):
    exit_code = 10


class ModelError(AdpsgdError):
    exit_code = 11


class DeviceError(ModelError):
    """The device or its driver lacks what a node needs. Nothing is left on the device: `join` may be called again."""


class ModelBufferError(AdpsgdError):
    exit_code = 12


class CheckpointError(AdpsgdError):
    """A checkpoint cannot be written or used. Training goes on, and earlier checkpoints are unchanged."""

    exit_code = 13


class ExportError(AdpsgdError):
    """An export failed. Training goes on, and no file was written."""


class NoSuchNodeError(AdpsgdError):
    """No node that matches runs on this machine."""


class PeerLostError(AdpsgdError):
    """A node that the algorithm cannot run without was lost. Start all nodes of the run again to go on."""

    exit_code = 14


class ModelMissingError(AdpsgdError):
    """No live node has the model of a run that was trained before. The run was not started over."""

    exit_code = 15


class RunFinishedError(AdpsgdError):
    """The run is finished, and another script than this one finished it. The finished model is unchanged."""

    exit_code = 16


class NothingLeftError(RunFinishedError):
    """The script that finished the run was started again. With `--allow-finished`, that is not a failure."""

    exit_code = 0


NOTHING_TRAINED = "nothing was trained, because the run"
"""Begins the message of `NothingTrainedError`, after which the user has no cause to fix."""


class NothingTrainedError(NothingLeftError):
    """The same without that option. The user may have changed data or variables, and expect a new model."""

    exit_code = 16


class DisagreementError(AdpsgdError):
    """This node's final model differs from that of the others. It is written, and is in the newest checkpoint."""

    exit_code = 17


class WireError(AdpsgdError):
    """Received bytes are not a valid message of the published schema, or exceed a named limit."""


class OversizeError(WireError):
    """Something in a message exceeds a named limit."""


class DamagedError(WireError):
    """Received data fail their checksum: the network or the memory of one of the two machines has changed them."""


class ImpersonationError(WireError):
    """A peer uses a name that its certificate does not prove."""


class TransportError(AdpsgdError):
    """A call to a peer failed."""


class UnreachableError(TransportError):
    pass


class HandshakeError(UnreachableError):
    """One side rejects the other's key or certificate; the message says which key, certificate or clock to fix."""


class DeadlineError(TransportError):
    pass


class StreamBrokenError(TransportError):
    pass


class RemoteError(TransportError):
    pass
