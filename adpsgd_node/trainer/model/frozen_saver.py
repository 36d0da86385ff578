"""Write the frozen and constant tensors to files, so that checkpoints and the daemon can store the whole model.

These tensors are not exchanged, so the daemon does not find them in the model buffer that it shares with the trainer.

Small buffers, such as counters, are copied at the step of each checkpoint. Frozen parameters, with all parts of
quantized ones, and large buffers may have many gigabytes: a thread writes them once, directly from their memory, and
later only those that have changed. No step waits for this, and there is no second copy in memory.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from adpsgd_node.checkpoint.model_file import DTYPES, StoredEntry
from adpsgd_node.checkpoint.models.frozen_file import (
    FROZEN_FILE,
    LOCAL_FILE,
    FrozenTensors,
    WholeTensor,
    intact_frozen,
    verify_frozen,
)
from adpsgd_node.checkpoint.models.model_draft import write_tensors
from adpsgd_node.core.joining.precision import rounded_alike
from adpsgd_node.core.tensor import QUANT_STATE, SampleKind, TensorSample, can_load
from adpsgd_node.errors import CheckpointError, ModelError, TrainerError
from adpsgd_node.system.file_sync import write_atomically
from adpsgd_node.system.utf8 import utf8_path
from adpsgd_node.text import join_names
from adpsgd_node.trainer.device.reader import HostReader, TensorReader
from adpsgd_node.trainer.model.frozen import FrozenTensor, TensorDigests, current_tensors, fingerprints
from adpsgd_node.trainer.model.host_bytes import host_bytes
from adpsgd_node.trainer.model.precision import kind_of, load_value, take_samples
from adpsgd_node.trainer.model.state_tensors import StateTensors, identity
from adpsgd_node.trainer.reporting.warning import warn
from adpsgd_node.trainer.tensors.inventory import Inventory, dtype_name, dtype_problem
from adpsgd_node.trainer.tensors.pruning import MASK, Pruning, other_name
from adpsgd_node.wire.trainer import MAX_FROZEN_BYTES

SMALL_BYTES = 64 << 10
"""Largest buffer that is copied for each checkpoint."""
SMALL_TOTAL_BYTES = 8 << 20
"""Most bytes of all small buffers together. Further buffers are treated as large."""

_FAILURES = (TrainerError, RuntimeError, MemoryError, OSError)
"""The errors that reading a tensor or writing a file may raise, including those of a lost device or a full disk."""


class FrozenSaver:
    """Saves and restores the tensors of one model that are not exchanged.

    All methods except `write` must be called in the training thread.
    """

    def __init__(
        self,
        inventory: Inventory,
        folder: str,
        reader: TensorReader | None = None,
        whole: Mapping[str, torch.Tensor] | None = None,
    ) -> None:
        """Find the tensors that are not exchanged, and sort them into small and large ones.

        folder: where the daemon expects the files; if empty, no files are written.
        reader: lets background threads read the large tensors.
        whole: for each frozen tensor that is sharded among the ranks, a copy with all rows, by name.
        """
        whole = whole or {}
        reader = reader or HostReader()
        self._folder = Path(folder) if folder else None
        self._model, self._reader = inventory.model, reader
        self.pruning = Pruning(inventory.model)
        """Keeps the masks of `torch.nn.utils.prune`."""
        state = StateTensors(inventory.model)
        tensors, self._aliases = state.distinct()
        self._metadata = state.metadata()
        exchanged = {identity(entry.tensor): entry.spec.name for entry in inventory.exchanged if entry.tensor.numel()}
        names = {entry.spec.name for entry in inventory.exchanged}
        self._variances = tuple(entry.spec.name for entry in inventory.exchanged if entry.is_variance)
        self._tensors = tuple(
            WholeTensor(
                name,
                dtype_name(value.dtype),
                tuple(value.shape),
                # The tensor's name in the model buffer, if it is there. Tensors without elements are found by name, as
                # they may share an address.
                exchanged.get(identity(value), name if name in names else ""),
            )
            for name, value in tensors.items()
        )
        parameters = dict(inventory.model.named_parameters(remove_duplicate=False))
        buffers = dict(inventory.model.named_buffers(remove_duplicate=False))
        frozen = [
            FrozenTensor(
                name,
                inventory.model,
                is_parameter=state.holders.get(name, name) in parameters,
                whole=whole.get(name),
                added=name not in parameters and name not in buffers,
            )
            for name in (each.name for each in self._tensors if not each.exchanged)
        ]
        self._parts = state.parts
        self._quantized = [each for each in frozen if each.name in state.parts]
        """The parts of quantized weights that `load_buffers` may replace."""
        self._converted: dict[str, str] = {}
        """The dtype from which a tensor's values were converted, by name."""
        self._all = {each.name: each for each in frozen}
        own = {entry.spec.name for entry in inventory.exchanged if entry.own}
        self._own = [FrozenTensor(each.name, inventory.model, False) for each in self._tensors if each.name in own]
        """Buffers in the model buffer that are each node's own. Once the shape of such a buffer changes, the model
        buffer cannot hold it, and it is saved here."""
        self._shapes = {each.name: each.shape for each in self._tensors}
        self.local = inventory.local
        """Names of the tensors that the user declared each node's own."""
        shared = [each for each in frozen if each.name not in inventory.local]
        self._counters = [each for each in shared if each.counts_batches]
        self.compared = [each for each in shared if not each.counts_batches]
        self.comparison = TensorDigests(self.compared, reader)
        """Compares the tensors that must be the same on all nodes."""
        # Parameters that only this node trains are neither in the model buffer nor on a peer, so a restart needs them
        # in the checkpoint.
        self._trained = [each for each in frozen if each.name in parameters and parameters[each.name].requires_grad]
        self._small: list[FrozenTensor] = []
        self._large: list[FrozenTensor] = []
        room = SMALL_TOTAL_BYTES
        for each in frozen:
            size_bytes = tensors[each.name].nbytes
            if each.is_parameter or each.name in state.parts or size_bytes > min(SMALL_BYTES, room):
                self._large.append(each)
            else:
                self._small.append(each)
                room -= size_bytes
        self._frozen = None
        if self._folder is not None and self._large:
            self._frozen = _LargeTensorFiles(self._folder, self._large, reader)

    def start(self) -> None:
        """Start the threads that hash the large tensors and write them to a file, while the script trains."""
        self.pruning.rewind()
        self.comparison.start()
        if self._frozen is not None:
            self._frozen.start()

    def samples(self) -> tuple[TensorSample, ...]:
        """Return samples of the compared tensors, which show whether a peer's differ only in precision."""
        samples = take_samples(current_tensors(self.compared).items(), self._parts)
        return tuple(replace(each, rounded=self._converted.get(each.name, each.rounded)) for each in samples)

    def load_files(self, files: Sequence[str], *, asked_for: bool = False, warns: bool = True) -> None:
        """Load the run's values into the model, from files that this node wrote earlier or that a peer sent.

        A file that differs from its digest in a checkpoint is skipped, with a warning. Raises `TrainerError` if any
        other file cannot be read, as the model would be a mixture of two models.

        Values of another dtype are converted, but the model keeps its own where they differ only in precision. Raises
        `ModelError` for a value that cannot be converted.

        asked_for: whether the script has asked for these values, by `adopt_frozen`. If not, a warning names the frozen
            parameters whose values were replaced, unless `warns` is False.
        """
        paths, damage = intact_frozen([Path(file) for file in files])
        if damage:
            source = f"the intact files in {paths[0].parent}" if paths else "this script"
            warn(
                f"{damage}. This file with frozen parameters is not used, and training goes on with the values from "
                f"{source}. That is right if the frozen parameters are the same at each start, as pretrained ones are"
            )
        if not paths:
            return
        with contextlib.ExitStack() as files_open:
            stored: dict[str, Any] = {}  # the open file that has the valid value, by the tensor's name
            try:
                for path in paths:
                    file = files_open.enter_context(safe_open(files_open.enter_context(utf8_path(path)), "pt"))
                    stored |= dict.fromkeys(file.keys(), file)
                changed = self._load(stored, compare=not asked_for)
            except (OSError, SafetensorError) as error:
                advice = (
                    f"Delete the folder {path.parent}, and run the same command again: training then continues "
                    "from an earlier checkpoint"
                )
                if asked_for:
                    advice = "Run the same command again: this node then copies the frozen parameters from another node"
                raise TrainerError(
                    f"cannot read the model's frozen parameters from {path}: {error}. {advice}"
                ) from None
        if changed and warns and not asked_for:
            warn(
                "these frozen parameters have other values in this script than in the run so far: "
                f"{join_names(changed)}. Training goes on with the values of the run. To train "
                "with the values of this script, start all nodes as a new run, with a new name after --run"
            )

    def _load(self, stored: Mapping[str, Any], *, compare: bool) -> list[str]:
        """Load tensors from open files, given by the tensors' names; return the frozen ones whose values have changed.

        compare: whether to look for tensors that differ only in precision. The daemon has done so for a peer's.
        """
        current, kept = current_tensors(list(self._all.values())), set[str]()
        if compare:
            values = ((name, stored[name].get_tensor(name) if name in stored else own) for name, own in current.items())
            kept = rounded_alike(take_samples(current.items(), self._parts), take_samples(values, self._parts))
            self._quantized = [each for each in self._quantized if each.name not in kept]
        loaded = [name for name in stored if name not in kept and self._fits(name, current.get(name), stored[name])]
        trained, changed = {each.name for each in self._trained}, []
        for name in loaded:
            value = stored[name].get_tensor(name)
            if name not in current:
                self.pruning.expect(name, value)
                continue
            if value.dtype != current[name].dtype:
                self._converted[name] = dtype_name(value.dtype)
            if load_value(self._model, name, current[name], value) and name not in trained:
                changed.append(name)
        return changed

    def _fits(self, name: str, current: torch.Tensor | None, file: Any) -> bool:
        """Return whether to load a tensor of an open file. Raises `ModelError` if the model would be wrong without it.

        A tensor that only has another shape is left out, as the script may resize it while it trains.
        """
        if current is None and QUANT_STATE not in name:
            return name.endswith(MASK)
        described = file.get_slice(name)
        dtype, shape = DTYPES.get(described.get_dtype(), ""), described.get_shape()
        own = "missing"
        if current is not None:
            own_dtype, is_codes = dtype_name(current.dtype), kind_of(name, current, self._parts) is SampleKind.CODES
            if can_load(name, (own_dtype, current.shape), (dtype, shape), convert=not is_codes):
                return True
            if name not in self._parts and can_load(name, (own_dtype, ()), (dtype, ()), convert=True):
                return False
            own = f"{own_dtype}{list(current.shape)}"
        raise ModelError(
            f"{name} is {dtype}{shape} in the run so far and {own} in this script, and cannot be converted: let the "
            "script create the model as before, or start all nodes as a new run, with a new name after --run"
        )

    def capture(self) -> FrozenTensors:
        """Return a description of the whole model, with the current values and shapes of the small tensors.

        Also records the state of the large tensors, so that `write` can tell which have changed.
        """
        tensors, aliases = self._describe_pruned()
        found = current_tensors([*self._small, *(self._large if self._frozen is not None else ())])
        if self._frozen is not None:
            self._frozen.take_fingerprints(found)
        current = _storable({each.name: found[each.name] for each in self._small if each.name in found})
        current |= _storable(self._reshaped())
        small = host_bytes(current)
        current = _storable(found) | current  # the script may have cast large tensors since `join`
        return FrozenTensors(
            tensors=tuple(
                WholeTensor(each.name, dtype_name(value.dtype), tuple(value.shape))
                if (value := current.get(each.name)) is not None
                else each
                for each in tensors
            ),
            aliases=aliases,
            variances=self._variances,
            files=() if self._frozen is None else self._frozen.names,
            small=small,
            counters=tuple(each.name for each in self._counters if each.name in small),
            metadata=self._metadata,
        )

    def _describe_pruned(self) -> tuple[Sequence[WholeTensor], dict[str, str]]:
        """Return the model's tensors and aliases under the names that pruning has given them, with the masks.

        New names of tensors that are not exchanged are added to the large tensors.
        """
        if not self.pruning.has_changed_names():
            return self._tensors, self._aliases
        tensors, aliases = StateTensors(self._model).distinct()
        large = {each.name for each in self._large}
        known, described = {each.name: each for each in self._tensors}, []
        for name, value in tensors.items():
            earlier = known.get(name) or known.get(other_name(name)) or known.get(self._aliases.get(name, ""))
            exchanged = earlier.exchanged if earlier else ""
            described.append(
                known.get(name) or WholeTensor(name, dtype_name(value.dtype), tuple(value.shape), exchanged)
            )
            if name not in known and not exchanged and name not in large:
                self._large.append(FrozenTensor(name, self._model, is_parameter=earlier is not None))
        if self._frozen is None and self._folder is not None and self._large:
            self._frozen = _LargeTensorFiles(self._folder, self._large, self._reader)
        return described, aliases

    def buffers(self) -> dict[str, torch.Tensor]:
        """Copy the small tensors, and the parameters that only this node trains, for a checkpoint."""
        small = current_tensors(self._small) | self._reshaped()
        copies = {name: _from_bytes(data, small[name]) for name, data in host_bytes(small).items()}
        return copies | {name: value.to("cpu", copy=True) for name, value in current_tensors(self._trained).items()}

    def reshaped(self) -> list[str]:
        """Return the names of buffers whose shape has changed since `join`, as that of quantization observers does."""
        current = current_tensors([each for each in (*self._small, *self._own) if not each.added])
        return [name for name, value in current.items() if value.shape != self._shapes[name]]

    def load_buffers(self, stored: Mapping[str, torch.Tensor], reshaped: Collection[str] = ()) -> None:
        """Restore what `buffers` has copied, except tensors that do not fit any more because the script changed.

        reshaped: names of buffers whose shape had changed during training; they get that shape again.
        """
        # A stored checkpoint may also have the small parts of quantized weights here.
        wanted = [each for each in (*self._small, *self._trained, *self._own, *self._quantized) if each.name in stored]
        found = current_tensors(wanted)
        for each in wanted:
            value, current = stored[each.name], found.get(each.name)
            if current is None:
                continue
            own, dtype = dtype_name(current.dtype), dtype_name(value.dtype)
            if can_load(each.name, (own, current.shape), (dtype, value.shape), convert=True):
                if QUANT_STATE in each.name:
                    load_value(self._model, each.name, current, value)
                else:
                    current.copy_(value)
            elif each.name in reshaped and can_load(each.name, (own, ()), (dtype, ()), convert=True):
                each.put(value)

    def _reshaped(self) -> dict[str, torch.Tensor]:
        """Return this node's own buffers whose shape has changed since `join`, so that the model buffer lacks them."""
        return {name: value for name, value in current_tensors(self._own).items() if value.shape != self._shapes[name]}

    def raise_batch_counters(self, steps: int) -> None:
        """Set BatchNorm's batch counters to at least `steps`, the steps of the whole run.

        With `momentum=None` and a counter of 0, the first batch would replace the running mean, and exchanges would
        spread that to the other nodes.
        """
        for current in current_tensors(self._counters).values():
            current.clamp_(min=steps)

    def set_batch_counters(self, steps: int) -> None:
        """Set BatchNorm's batch counters to `steps`, so that they are the same on all nodes at the end of the run."""
        for current in current_tensors(self._counters).values():
            current.fill_(steps)

    def batch_count(self) -> int:
        """Return the highest of BatchNorm's batch counters; 0 if the model has none. Waits for the device."""
        return max((int(current.max()) for current in current_tensors(self._counters).values()), default=0)

    @property
    def files_complete(self) -> bool:
        """Whether the daemon could write the whole model by itself, from files that are up to date and intact.

        This may take long: it writes the large tensors that have changed, and reads the files to verify them.
        """
        if self._frozen is None:
            return not self._large
        names = self._frozen.names
        self._frozen.take_fingerprints(current_tensors(self._large))
        return self._frozen.write_changed() and self._frozen.names == names and self._frozen.are_intact()

    def wait_until_written(self, over: Callable[[], bool]) -> None:
        """Wait until the large tensors are written or `over` returns true. Call it between two steps."""
        if self._frozen is not None:
            self._frozen.wait_until_written(over)

    def encoded(self) -> bytes:
        """Return the result of `capture` as bytes for a control frame; empty if it is too long for one."""
        encoded = self.capture().encode()
        return encoded if len(encoded) <= MAX_FROZEN_BYTES else b""

    def write(self, number: int, frozen: FrozenTensors) -> None:
        """Write the files for checkpoint `number`: first the large tensors that have changed, then `frozen`.

        frozen: a result of `capture`.
        """
        assert self._folder is not None
        if self._frozen is not None:
            self._frozen.write_changed()
            frozen = replace(frozen, files=self._frozen.names)
        path = self._folder / LOCAL_FILE.format(number)
        # After an error, the daemon keeps using the earlier file.
        with contextlib.suppress(OSError), write_atomically(path, path.with_name(f".{path.name}.tmp")) as file:
            file.write(frozen.encode())


def _from_bytes(data: bytes, like: torch.Tensor) -> torch.Tensor:
    """Return a tensor on the CPU with these bytes, and the dtype and shape of `like`."""
    if not data:
        return torch.empty(like.shape, dtype=like.dtype, device="cpu")
    return torch.frombuffer(bytearray(data), dtype=like.dtype).reshape(like.shape).clone()


class _LargeTensorFiles:
    """Writes the large tensors to two files: the first has all, the second those that have changed since."""

    def __init__(self, folder: Path, tensors: Sequence[FrozenTensor], reader: TensorReader) -> None:
        self._folder = folder
        self._tensors = tensors
        """The tensors to write. The caller may add further ones."""
        self._reader = reader
        self._first = FROZEN_FILE.format(os.getpid(), 0)
        self._changed = ""
        """Name of the second file; empty if no tensor has changed."""
        self._count = 0
        """Number of files written after the first; each replaces the one before."""
        self._marks: dict[str, object] = {}
        """The fingerprint of each tensor as last written to one of the files."""
        self._seen: tuple[dict[str, object], Mapping[str, torch.Tensor]] = {}, {}
        """The fingerprints at the last call of `take_fingerprints`, and the tensors if some were to be written."""
        self._changed_names: set[str] = set()
        """Names of the tensors in the second file."""
        self._writing: threading.Thread | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the current files. For a tensor that is in both, the second file is valid."""
        return (self._first, self._changed) if self._changed else (self._first,)

    def are_intact(self) -> bool:
        """Return whether the files still have the digests that checkpoints have recorded; this reads them whole."""
        try:
            verify_frozen(self._folder / name for name in self.names)
        except CheckpointError:
            return False
        return True

    def take_fingerprints(self, current: Mapping[str, torch.Tensor]) -> None:
        """Record the state of the tensors, so that `write_changed` finds those that have changed.

        Call this in the training thread, with a result of `current_tensors`: the thread that writes must not ask the
        model for its tensors, as that may call the device.
        """
        with contextlib.suppress(*_FAILURES):  # tried again with the next checkpoint
            marks = fingerprints(self._tensors, current)
            self._seen = marks, ({} if marks == self._marks else {name: current[name] for name in marks})

    def wait_until_written(self, over: Callable[[], bool]) -> None:
        if (writing := self._writing) is not None:
            self._reader.wait_until(lambda: over() or not writing.is_alive())

    def start(self) -> None:
        """Start the thread that writes all tensors to the first file."""
        self.take_fingerprints(current_tensors(self._tensors))
        # Not a daemon thread, so that a script that ends meanwhile waits for the file.
        self._writing = threading.Thread(target=self._write_first, name="adpsgd-node frozen", daemon=False)
        self._writing.start()

    def write_changed(self) -> bool:
        """Write the tensors that have changed since the last write, or all if none has succeeded yet.

        Returns whether the files are complete.
        """
        if self._writing is not None and self._writing.is_alive():
            return False
        if not self._marks:
            self._write_first()
            return bool(self._marks)
        with contextlib.suppress(*_FAILURES):  # tried again with the next checkpoint
            marks, tensors = self._seen
            changed = {name for name, mark in marks.items() if name not in self._marks or mark != self._marks[name]}
            if changed and tensors:
                self._changed_names |= changed
                self._count += 1
                name = FROZEN_FILE.format(os.getpid(), self._count)
                self._write(name, {key: value for key, value in tensors.items() if key in self._changed_names})
                self._changed, self._marks = name, marks
            return True
        return False

    def _write_first(self) -> None:
        """Write all tensors to the first file."""
        with contextlib.suppress(*_FAILURES):  # tried again with the next checkpoint
            marks, tensors = self._seen  # taken first, so that a change during the write is noticed
            if tensors:
                self._write(self._first, tensors)
                self._marks = marks

    def _write(self, name: str, tensors: Mapping[str, torch.Tensor]) -> None:
        current = _storable(tensors)
        parts = (part for _, part in self._reader.read(list(current.values())))
        write_tensors(self._folder / name, entries_of(current), parts, {"format": "pt"})


def _storable(tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Drop tensors whose dtype the script has changed to one that cannot be stored; `save_model` warns of them."""
    return {name: tensor for name, tensor in tensors.items() if not dtype_problem(tensor.dtype)}


def entries_of(tensors: Mapping[str, torch.Tensor]) -> list[StoredEntry]:
    """Return the entries that describe these tensors in the header of a safetensors file."""
    return [StoredEntry(name, dtype_name(t.dtype), tuple(t.shape), t.nbytes) for name, t in tensors.items()]
