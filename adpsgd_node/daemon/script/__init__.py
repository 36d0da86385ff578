"""Run the user's training script as a process of its own, and talk to the trainer inside it.

`supervise` starts the script, restarts it after a failure, and ends it. It uses these modules:

- `script` builds the command line. `identity` finds the script's file and computes a digest of it, so that a finished
  run is not taken for the result of a changed script.
- `shim` is a small process between the daemon and the script. It ends all that the script has started, even if the
  daemon is killed.
- `script_output` forwards what the script prints, and `terminal` lets the script read from the user's terminal.
- `warning_log` logs the warnings of the script's processes, with the command to type from `typed_command`.
- `restart` decides from the script's error whether another start could succeed.
- `process_tree` finds the script's processes, and explains why one of them hangs.

`trainer_link` carries the control messages between the daemon and the trainer. The model does not travel that way: the
two processes share it in the model buffer.
"""
