"""Find the output folders of nodes, read what they hold, and keep each for one process.

- `run_folder` finds the runs in output folders, and resets them. `stored_progress` reads how far a run is, and
  `trainings` names the folders of a script's trainings.
- `lease` keeps a folder for one process, which `lease_holder` describes. `address_file` says where that node answers.
- `siblings` finds the folders of the run's other nodes on a volume, and `continuation` starts a new folder from one.
"""
