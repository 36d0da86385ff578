"""Check that an iteration of the script is independent of those before it, so that a dry one may repeat another.

The question is whether later training changes if an iteration is left out. `check` looks for these signs:

| sign                                                           | found by         |
|----------------------------------------------------------------|------------------|
| the model gets other inputs for the same batch                 | `carried_inputs` |
| the model's result depends on what its last call has changed   | `model_state`    |
| loading a batch raises a counter, or may expect each index     | `loader_state`   |
| an iteration writes into a table with an entry for each row    | `row_tables`     |

`object_state` reads the state of an object, and sets it back. `trainer/way.py` acts on a sign.
"""
