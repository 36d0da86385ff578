"""Write the average of all nodes' models while the run trains, for `adpsgd-node export`.

The node that the command has asked runs `export`. Each other node answers it with `snapshot_server`.
"""
