"""Record the files that a script writes, and keep them through a restart. The daemon uses these modules, too."""
