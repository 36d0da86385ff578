"""Decide whether a node asks for the gain, and log what happens to its script's learning rate."""

from __future__ import annotations

from adpsgd_node.core.gain.controller import Controller
from adpsgd_node.core.gain.instability import ADDED_DRIFT
from adpsgd_node.core.gain.interval import USUAL_LONGEST
from adpsgd_node.core.gain.rule import FREQUENT_STEPS, MOMENTUM_STEPS, RuledOut
from adpsgd_node.core.gain.signal import Mode
from adpsgd_node.core.rate_scale import rate_scale
from adpsgd_node.core.run.run_state import Run
from adpsgd_node.daemon.config.settings import AlgorithmName, NodeConfig
from adpsgd_node.daemon.gain.meter import GainMeter
from adpsgd_node.daemon.training import TrainerView
from adpsgd_node.errors import ConfigError
from adpsgd_node.model_buffer import Header
from adpsgd_node.settings.setting import choice
from adpsgd_node.telemetry.log import EventLog
from adpsgd_node.wire.trainer import Attach

LOW_TRUST = 0.5
"""Below this `Trust`, jumps of the steps or the loss explain a low speed-up."""
ALIKE = 0.6
"""From this similarity on, the speed-up of two nodes is low however often they exchange."""


def check_adascale(attach: Attach, config: NodeConfig) -> None:
    """Raise `ConfigError` if a script asks for the gain together with something that excludes it."""
    if attach.adascale and config.algorithm is not AlgorithmName.AD_PSGD:
        raise ConfigError(
            f"join(..., adascale=True) needs --algorithm ad-psgd, but this node runs {choice(config.algorithm)}: "
            "remove one of the two"
        )
    if attach.adascale and attach.scales_rate:
        raise ConfigError("join(..., adascale=True) raises the learning rate already: remove scale_lr=True")


def why_low(controller: Controller, header: Header) -> str:
    """Return the main reason why several nodes of about equal speed have a low gain, with advice for this script."""
    if controller.ruled_out is RuledOut.BOTH:
        return "The steps of the script's optimizer cannot be scaled; those of AdamW, for example, can"
    estimates = controller.estimates
    interval = estimates.interval.steps
    similarity = (estimates.gradient_similarity if estimates.like_adam else estimates.similarity).value
    swings = estimates.oscillation.value > similarity and interval <= MOMENTUM_STEPS[0]
    if swings or estimates.trust.value < LOW_TRUST:
        advice = "; with momentum or AdamW, more machines would probably help" * header.lacks_momentum
        return (
            "The script's learning rate is near the highest that the model tolerates, so the nodes cannot raise it"
            + advice
        )
    if estimates.ceiling.reach > ADDED_DRIFT:
        return "The script's learning rate is so high that the models would move too far apart if the nodes raised it"
    if interval > FREQUENT_STEPS and (interval > USUAL_LONGEST or similarity < ALIKE):
        return f"Exchanges are too rare, one in {interval:.0f} steps; `adpsgd-node status` says what limits them"
    if max(header.own_step_size.batch, header.own_step_size.rows) <= 1:  # the batch has one sample, or is not known
        return "The nodes compute nearly the same gradient from different samples, so more machines cannot help much"
    divided = ", or with micro-batches that the nodes divide (--divide)" * (controller.divisor == 1)
    return (
        "The batch is already so large that the nodes compute nearly the same gradient; with a smaller batch"
        f"{divided}, more machines would help"
    )


class GainChoice:
    """Whether one script asks for the gain, and the log lines about its learning rate."""

    def __init__(self, attach: Attach, config: NodeConfig, run: Run, training: TrainerView) -> None:
        self._scales = attach.scales_rate or config.trainer.scale_lr
        self._asked = attach.adascale if attach.adascale_given else config.trainer.adascale
        """What script or options say about the gain; None: nothing."""
        self._divide = config.trainer.divide
        self._is_default = attach.unchanged and config.algorithm is AlgorithmName.AD_PSGD
        self._optimizer, self._adaptive = attach.optimizer, attach.adaptive
        self._algorithm, self._run, self._training = config.algorithm, run, training
        self._mode: Mode | None = None
        """The run's mode when it was last logged."""
        self._most_nodes = 1
        """The largest number of nodes for which a learning rate was logged."""
        self._reported_unscaled = self._reported_jump = self._reported_one_pass = False
        self._log = EventLog("node")

    @property
    def wants_gain(self) -> bool:
        """Whether a run that this node starts uses the gain."""
        return self._is_default and not self._scales if self._asked is None else self._asked

    @property
    def wants_division(self) -> bool:
        """Whether a run with the gain that this node starts divides the script's steps."""
        return self._is_default if self._divide is None else self._divide

    def update(self, meter: GainMeter, *, averages: bool) -> None:
        """Log what has changed. Call it after the script's steps. averages: whether the algorithm averages models."""
        if not self._training.has_model:
            return
        mode = self._run.state.adascale
        if mode is not self._mode:
            self._mode = mode
            self._log_mode(mode)
            self._log_ignored_option()
        if mode is Mode.ON:
            self._log_unscaled(meter)
            self._log_jump(meter)
            self._log_one_pass(meter)
        elif averages:
            self._log_fixed_factor(self._training.nodes)

    def _log_mode(self, mode: Mode) -> None:
        """Log whether the run uses the gain, unless it neither does nor was expected to."""
        if mode is Mode.ON and (self._asked is False or self._scales):
            option = "--scale-lr" if self._scales else "--no-adascale"
            self._log.warning(
                f"this node ignores {option}, because the run began with --adascale. To train without it, start a new "
                "run with another --run"
            )
        elif mode is Mode.ON:
            samples = " and trains more samples" if self._run.max_extra else ""
            self._log.notice(
                f"on several nodes, the run raises the script's learning rate{samples} to reach the loss of one "
                "machine. To keep the script's own values, start a new run with --no-adascale"
            )
        elif self.wants_gain:
            self._log.warning(
                "the run does not use --adascale, because it began without that option. On several nodes, its loss "
                "may be higher than on one machine. A new run uses --adascale"
            )
        elif self._is_default and self._asked is None:
            self._log.info("the run does not use --adascale, because --scale-lr raises the learning rate already")

    def _log_ignored_option(self) -> None:
        """Warn if the run's start has decided otherwise than this node's `--divide` or `--no-divide`."""
        if self._divide and self._run.state.divide is Mode.OFF:
            self._log.warning(
                "this node ignores --divide, because the run began without it or without --adascale. To divide the "
                "script's steps, start a new run with both options and another --run"
            )
        elif self._divide is False and self._run.state.divide is Mode.ON:
            self._log.warning(
                "this node ignores --no-divide, because the run began without it. To keep whole steps, start a new "
                "run with that option on all nodes and another --run"
            )

    def _log_unscaled(self, meter: GainMeter) -> None:
        """Warn once that the gain does not work with the script's optimizer."""
        if meter.controller.ruled_out is RuledOut.BOTH and not self._reported_unscaled and meter.gain().nodes > 1:
            self._reported_unscaled = True
            self._log.warning(
                "further nodes save little time, because the steps of the script's optimizer cannot be scaled, as with "
                "Prodigy and LBFGS. Each node trains about as many samples as one machine would. To save time, use an "
                "optimizer with a given learning rate, such as AdamW"
            )

    def _log_one_pass(self, meter: GainMeter) -> None:
        """Log once that the run trains fewer extra samples than the gain asks for, as it would repeat some."""
        run = self._run
        if self._reported_one_pass or run.max_extra or run.extra_samples is not None or run.state.real_target:
            return
        if meter.gain().nodes > 1:
            self._reported_one_pass = True
            self._log.info(
                "the run trains large embeddings for one epoch, so each sample is trained once, and the nodes only "
                "raise the learning rate. If repeated samples help this model, start all nodes with --extra-samples"
            )

    def _log_jump(self, meter: GainMeter) -> None:
        """Log the first time that the gain has backed off from a jump."""
        if (cause := meter.controller.estimates.trust.cause) and not self._reported_jump and meter.gain().nodes > 1:
            self._reported_jump = True
            self._log.info(
                f"the {cause} of the script grew suddenly, so this node raises the learning rate less for a while"
            )

    def _log_fixed_factor(self, nodes: int) -> None:
        """Log the suitable learning rate if more nodes train than at any call before."""
        if not self._optimizer or nodes <= self._most_nodes:
            return
        self._most_nodes = nodes
        factor = f"{rate_scale(nodes, adaptive=self._adaptive):.3g}"
        if self._scales:
            self._log.info(
                f"{nodes} nodes train together, so adpsgd-node raises the learning rate of {self._optimizer} to "
                f"{factor} times the value in the script (scale_lr=True)"
            )
        elif self._asked is None and not self.wants_gain:
            option = "--adascale" if self._algorithm is AlgorithmName.AD_PSGD else "--scale-lr"
            self._log.info(
                f"{nodes} nodes train together, so {self._optimizer} may learn faster with up to {factor} times the "
                f"learning rate of a single node. To let adpsgd-node raise the learning rate, start a run with {option}"
            )
