"""Run a node that expects a step at least every 2 s: `nodes.start(..., program=[IMPATIENT])`."""

from __future__ import annotations

from functools import partial

from adpsgd_cli.main import main
from adpsgd_node.daemon.status import hang_detector
from adpsgd_node.daemon.status.hang_detector import StepMonitor, StepMonitorConfig

IMPATIENT = __file__

if __name__ == "__main__":
    config = StepMonitorConfig(least_s=2.0, max_pause_s=0.0, steps=0.0, warm_up_s=60.0)
    hang_detector.StepMonitor = partial(StepMonitor, config=config)  # type: ignore[misc, assignment]
    main()
