"""Provide the callbacks with which a Trainer of Transformers or Lightning trains as a node.

A Trainer owns the training loop, so the script has no place for `join`, `node.loader` and `finish`. The
`AdpsgdCallback` of `transformers` or `lightning` does their work instead. A Trainer also assumes that it trains all
steps itself, although its node trains only a part of the run's steps. So each callback

- asks `trainer/iteration_scheduler.py` which of the Trainer's iterations are dry, as a plain loop does,
- fits the Trainer's limit and its learning-rate schedules to the run's length,
- turns early stopping into a vote among the nodes, and can end with the best model of the whole run,
- leaves out evaluations and checkpoints in epochs that the run has trained already.

`common` has what both callbacks need, and `own_folder` keeps the checkpoints of a machine's nodes apart.
`lightning_length` handles Lightning's limits and schedules, `lightning_average` its stochastic weight averaging, and
`lightning_package` chooses between its two packages. `adpsgd_node.auto` extends the callbacks for unchanged scripts.

Each callback's module imports its framework. So this file imports no module, and only the framework in use is loaded.
"""
