"""Watch the files that a script uses, and keep them through a restart. The daemon uses these modules, too.

Two invariants hold, and the second comes first:

1. Once a restarted script has caught up, each file that its replay was seen to change is as it was at this start, and
   each that the replay has created is gone. A file that the script has open or mapped stays the one that it writes to.
2. The node never removes or overwrites content unless it knows that the replay wrote it, or has a durable copy. In
   doubt it keeps both versions, and names them.

- `file_watch` reports the script's calls, and `open_files` what it writes to the files that it has open.
- `kept_files` decides which of these changes are to be undone, by the record of `written_files`.
- `journal` undoes them, also after a crash. It has an `aside_file` for each path.
- `withdrawn_files` helps a script that counts on a file which its replay had created.
- `earlier_folders` copies the earlier files for a script that writes to a new folder at each start.
- `config_files` finds the script's configuration among the files that it reads.
"""
