"""List the algorithms that a node can run. A new one needs an entry here and in `trainer.algorithms.choice`."""

from __future__ import annotations

from adpsgd_node.daemon.algorithms.algorithm import Algorithm, AlgorithmContext
from adpsgd_node.daemon.algorithms.baselines.a_psgd import APsgd
from adpsgd_node.daemon.algorithms.baselines.allreduce import AllReduce
from adpsgd_node.daemon.algorithms.baselines.d_psgd import DPsgdAlgorithm
from adpsgd_node.daemon.config.settings import AlgorithmName

ALGORITHMS: dict[AlgorithmName, type[Algorithm]] = {
    AlgorithmName.AD_PSGD: Algorithm,
    AlgorithmName.D_PSGD: DPsgdAlgorithm,
    AlgorithmName.A_PSGD: APsgd,
    AlgorithmName.ALLREDUCE: AllReduce,
}


def algorithm_of(context: AlgorithmContext) -> Algorithm:
    """Create the algorithm that `--algorithm` names."""
    return ALGORITHMS[context.config.algorithm](context)
