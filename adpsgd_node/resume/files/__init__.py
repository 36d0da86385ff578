"""Watch the files that a script uses, and keep them through a restart. The daemon uses these modules, too.

Two invariants hold, and the first has priority:

1. A script that catches up with its run never destroys a file that it has not written itself, whoever has written the
   file, and whether or not a node has a record of it. The node, too, removes or overwrites content only if it knows
   that the replay wrote it, or has a durable copy. In doubt it keeps both versions, and names them.
2. Once the script has caught up, each recorded file that its replay was seen to change is as it was, and each file that
   the replay of its own epochs has created is gone. A file that the script has open or mapped stays the one that it
   writes to.

- `file_watch` reports the script's calls, and `open_files` what it writes to the files that it has open.
- `kept_files` decides which of these changes are to be undone, by the records of `written_files`.
- `journal` undoes them, also after a crash. It has an `aside_file` for each path.
- `displaced_files` keeps what the other changes would destroy, unless `own_versions` shows that the script wrote it.
- `model_files` recognizes saved models.
- `withdrawn_files` helps a script that counts on a file which its replay had created.
- `earlier_folders` copies the earlier files for a script that writes to a new folder at each start.
- `shared_files` lets one script write a file in a folder that nodes share, and `file_claims` decides which.
- `config_files` finds the script's configuration among the files that it reads.
"""
