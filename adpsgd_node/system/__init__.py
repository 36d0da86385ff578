"""Use what the operating system offers: system calls, processes, files in memory, durable writes, processors."""
