"""End a node without harm to the run.

A node that is stopped during training hands on its last steps and writes a checkpoint (`drain`). A node of a finished
run stays for as long as other nodes need its model (`finished_run`).
"""
