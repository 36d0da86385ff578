"""Implement `adpsgd-node compare`, which trains one task by several algorithms, with real nodes on this machine.

`command` reads the options into a plan. `plan` expands that plan into *cases*: one run for each seed, condition (such
as a slow node or link), and algorithm or variant of AD-PSGD.

`run` runs the cases one after another. It starts their nodes by the code of the package `demo`.

`report` computes a row for each case from the files that its nodes wrote. It writes all its files again after each
case, so that an interrupted comparison keeps its rows.
"""
