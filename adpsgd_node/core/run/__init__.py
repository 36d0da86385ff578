"""What all nodes know of the run. Their knowledge merges in any order, so no node leads.

- `run_state` says how long the run trains, when it began, and how it finished.
- `progress` counts the steps and samples of all nodes, and `script_progress` expresses them in the script's own unit.
- `best` tracks the best evaluations, and `logged_values` defines the metrics that a script logs.
"""
