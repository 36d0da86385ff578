"""Tell users what a node is doing, and what is wrong with it.

The app calls `update` of these parts about once a second. Each part watches one thing, and logs when that changes:
`hang_detector` the script's steps, `exchange_watch` the exchanges, `peer_comparison` the differences to other nodes,
`idle_scripts` the machines that do not train, and `run_history` the speed and loss of all members.

`report.StatusReporter` combines what they know into one `Status`. `problem` derives the findings from it, and `verdict`
the sentence of `adpsgd-node explain`. The other modules only present these results: as JSON (`status_json`), as metrics
(`exposition`), in the log (`progress_log`, `last_line`), on a terminal (`live_line`) and to a tracker (`curve_feed`).
"""
