"""Use what the operating system offers: files in memory, durable writes, processors."""
