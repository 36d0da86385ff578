"""Use what the operating system offers: system calls, processes, files in memory, durable writes, processors.

Nodes run on kernels, file systems and builds of Python that lack one feature or another. These modules
handle the differences, so that their callers need not:

- `linux` makes the system calls that some builds of Python lack, and creates files in memory.
- `process_handle` watches and signals a process.
- `file_sync` makes writes durable where the file system supports it.
- `processor` counts the processors that this process may really use.
- `patches` lists each function that adpsgd-node replaces in a script's process.
- `library_names` checks that a library has the internal names that adpsgd-node uses.
- `given_seeds` finds a script's generators without a seed.
"""
