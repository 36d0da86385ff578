"""Let a script go through the iterations that other nodes train, without computing them.

Each node's script makes every iteration that it makes on one machine. A *real* iteration trains. A *dry* iteration
repeats the last real one: it gets the same batch and random numbers, its calls return what they returned, and neither
the backward pass nor the optimizer runs. So the script's counters, schedules and means are those of one machine.

`iterations` has the state of the present iteration, and `patches` reports torch's events to it. What cannot be repeated
is computed: a script may gain less time, but never gets a false value.

| part of an iteration        | repeated by                              |
|-----------------------------|------------------------------------------|
| the batch                   | `batch_copies`                           |
| the random numbers          | `generators`, with `drawn_generators`    |
| the calls of the model      | `calls`, with `effects` and `kept`       |
| the check of their inputs   | `comparisons`                            |
| their large outputs         | `deferred`                               |
| what cannot be repeated     | `computing`, with `collectives`          |
| the gradients               | `gradients`, with `graphs`               |
| the weights, in catching up | `held_weights`                           |

`trainer/iteration_scheduler.py` decides which steps are dry, and `cost` measures their time. `cuda_graphs` has what is
special about CUDA graphs. `trainer/way.py` decides whether iterations may be repeated at all.
`backward_hooks` finds the hooks that a dry iteration leaves out.
"""
