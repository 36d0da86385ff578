"""The decisions of a node after its last step.

- `agreement` decides when the models of all nodes agree, so that the run has one result.
- `leaving` divides the time of a node that leaves among the stages of its stop.
"""
