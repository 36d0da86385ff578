"""Use what the operating system offers: system calls, processes, files in memory, durable writes, processors.

Nodes run on kernels, file systems and builds of Python that lack one feature or another. These modules
handle the differences, so that their callers need not:

- `linux` makes the system calls that some builds of Python lack, and creates files in memory.
- `process_handle` watches and signals a process, with or without a pidfd.
- `file_sync` makes writes durable where the file system supports it.
- `processor` counts the processors that this process may really use.
- `patches` lists each function that adpsgd-node replaces in a script's process.
- `file_watch` replaces the functions by which a script uses files. `written_files` records which files it writes, and
  `kept_files` protects these after a restart, each as an `aside_file`.
- `config_files` finds a script's configuration, and `given_seeds` its generators without a seed.
"""
