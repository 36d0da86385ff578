"""Give a restarted script back what it had made: its files, and the plain data of its loop.

- `epochs` lets the script leave its trained epochs. The other modules make a replay of these epochs harmless.
- `script_memory` decides when to take a snapshot, and when to put files and data back.
- `variables` reads and sets the data of a plain loop, and `plain_json` converts it. `model_copy` recognizes
  weights in that data.
- `snapshot` is the stored file, and `best_files` finds the files that belong to a best score.
- `better_models` keeps a model that a replay has saved with a better score than the stored one.
- `other_scripts` reads the snapshots of nodes that share the script's folder.
- `files` watches the script's files, and undoes what a replay does to them.
"""
