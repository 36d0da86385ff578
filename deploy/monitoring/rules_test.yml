# What promtool tests rules.yml with: promtool test rules deploy/monitoring/rules_test.yml
rule_files: [rules.yml]
evaluation_interval: 1m
group_eval_order: [adpsgd-runs, adpsgd-alerts] # else by chance, and alerts see the values of a minute ago

tests:
  - name: a run of three nodes that is well, one of them half as fast, raises nothing
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x240
      - series: adpsgd_run_info{job="j", instance="b", run="r", node="n1", version="1", algorithm="ad-psgd"}
        values: 1x240
      - series: adpsgd_run_info{job="j", instance="c", run="r", node="n2", version="1", algorithm="ad-psgd"}
        values: 1x240
      - series: adpsgd_samples_total{job="j", instance="a"}
        values: 0+6000x240
      - series: adpsgd_samples_total{job="j", instance="b"}
        values: 0+6000x240
      - series: adpsgd_samples_total{job="j", instance="c"}
        values: 0+3000x240
      - series: adpsgd_steps_total{job="j", instance="a"}
        values: 0+600x240
      - series: adpsgd_phase{job="j", instance="a", phase="training"}
        values: 1x240
      - series: adpsgd_phase{job="j", instance="a", phase="poisoned"}
        values: 0x240
      - series: adpsgd_member_phases{job="j", instance="a", phase="training"}
        values: 3x240
      - series: adpsgd_members{job="j", instance="a", state="dead"}
        values: 0x240
      - series: adpsgd_members{job="j", instance="a", state="failed"}
        values: 0x240
      - series: adpsgd_trainer_stalled{job="j", instance="a"}
        values: 0x240
      - series: adpsgd_exchanges_total{job="j", instance="a", role="initiator", outcome="complete"}
        values: 0+300x240
      - series: adpsgd_exchanges_total{job="j", instance="a", role="initiator", outcome="declined"}
        values: 0+100x240
      - series: adpsgd_consensus_distance{job="j", instance="a"}
        values: 0.001+0.001x100 0.1x140
      - series: adpsgd_consensus_distance{job="j", instance="b"}
        values: NaN NaN NaN NaN NaN NaN
      - series: adpsgd_loss_non_finite{job="j", instance="a"}
        values: 0x100 1 0x140
      - series: adpsgd_run_remaining_seconds{job="j", instance="a"}
        values: 14400-60x240
      - series: adpsgd_run_started_timestamp_seconds{job="j", instance="a"}
        values: 100.5x240
      - series: adpsgd_run_started_timestamp_seconds{job="j", instance="b"}
        values: 100.5x240
      - series: adpsgd_run_started_timestamp_seconds{job="j", instance="c"}
        values: NaN 100.5x240
      - series: adpsgd_process_start_time_seconds{job="j", instance="a"}
        values: 0x240
      - series: adpsgd_checkpoint_interval_seconds{job="j", instance="a"}
        values: 300x240
      - series: adpsgd_checkpoint_timestamp_seconds{job="j", instance="a"}
        values: -604800x5 300+60x235
      - series: adpsgd_checkpoint_bytes{job="j", instance="a"}
        values: 1000x240
      - series: adpsgd_disk_size_bytes{job="j", instance="a", folder="checkpoints"}
        values: 100000x240
      - series: adpsgd_disk_free_bytes{job="j", instance="a", folder="checkpoints"}
        values: 90000-1000x3 87000x237
      - series: adpsgd_certificate_begins_timestamp_seconds{job="j", instance="a"}
        values: -86400x240
      - series: adpsgd_certificate_expires_timestamp_seconds{job="j", instance="a"}
        values: 86400x240
    promql_expr_test:
      - {expr: ALERTS, eval_time: 4m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 30m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 102m, exp_samples: []}
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 239m, exp_samples: []}
      - expr: node:adpsgd_speed:ratio
        eval_time: 10m
        exp_samples:
          - {labels: 'node:adpsgd_speed:ratio{job="j", run="r", node="n0"}', value: 1}
          - {labels: 'node:adpsgd_speed:ratio{job="j", run="r", node="n1"}', value: 1}
          - {labels: 'node:adpsgd_speed:ratio{job="j", run="r", node="n2"}', value: 0.5}

  - name: rates exist if scrapes, one a minute, come at other moments than evaluations
    interval: 30s
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x12
      - series: adpsgd_samples_total{job="j", instance="a"}
        values: _ 600 _ 1200 _ 1800 _ 2400 _ 3000 _ 3600 _
    promql_expr_test:
      - expr: round(run:adpsgd_samples:rate1m)
        eval_time: 6m
        exp_samples:
          - {labels: '{job="j", run="r"}', value: 10}

  - name: a node that died is lost until it is back, and one that left is not
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x60
      - series: adpsgd_run_info{job="j", instance="b", run="r", node="n1", version="1", algorithm="ad-psgd"}
        values: 1x60
      - series: adpsgd_members{job="j", instance="a", state="left"}
        values: 1x60
      - series: adpsgd_members{job="j", instance="a", state="dead"}
        values: 0x10 1x10 0x40
      - series: adpsgd_members{job="j", instance="a", state="failed"}
        values: 0x60
      - series: adpsgd_members{job="j", instance="b", state="dead"}
        values: 0x60
      - series: adpsgd_members{job="j", instance="b", state="failed"}
        values: 0x40 1x20
      - series: adpsgd_member_lost{job="j", instance="a", member="n2"}
        values: _x10 1x10 _x40
      - series: adpsgd_member_lost{job="j", instance="b", member="n2"}
        values: _x12 1x8 _x20 1x20
      - series: adpsgd_member_lost{job="j", instance="b", member="n3"}
        values: _x40 1x20
    alert_rule_test:
      - {alertname: AdpsgdNodeLost, eval_time: 10m}
      - alertname: AdpsgdNodeLost
        eval_time: 15m
        exp_alerts:
          - &lost
            exp_labels: {severity: warning, job: j, run: r, member: n2}
            exp_annotations:
              summary: Node n2 of run r is lost
              description: It does not answer, or its script failed for good. The others train on.
              runbook_url: docs/reference/alerts.md#adpsgdnodelost
      - {alertname: AdpsgdNodeLost, eval_time: 30m}
      - alertname: AdpsgdNodeLost
        eval_time: 50m
        exp_alerts:
          - *lost
          - exp_labels: {severity: warning, job: j, run: r, member: n3}
            exp_annotations:
              summary: Node n3 of run r is lost
              description: It does not answer, or its script failed for good. The others train on.
              runbook_url: docs/reference/alerts.md#adpsgdnodelost

  - name: a run that vanishes half-way is told of for an hour, and one that vanishes at its end is not
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="lost", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x20
      - series: adpsgd_run_info{job="j", instance="b", run="done", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x20
      - series: adpsgd_run_info{job="j", instance="c", run="endless", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x20
      - series: adpsgd_run_remaining_seconds{job="j", instance="a"}
        values: 4800-60x20
      - series: adpsgd_run_remaining_seconds{job="j", instance="b"}
        values: 1210-60x20
      - series: adpsgd_run_remaining_seconds{job="j", instance="c"}
        values: NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN NaN
    alert_rule_test:
      - {alertname: AdpsgdRunGone, eval_time: 20m}
      - alertname: AdpsgdRunGone
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: critical, job: j, run: lost}
            exp_annotations:
              summary: No node of run lost answers, and it was not finished
              description: When it was last seen it had 1h 0m 0s to go.
              runbook_url: docs/reference/alerts.md#adpsgdrungone
      - {alertname: AdpsgdRunGone, eval_time: 90m}

  - name: a script that hangs is told of until it steps again
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x30
      - series: adpsgd_trainer_stalled{job="j", instance="a"}
        values: 0x5 1x10 0x15
    alert_rule_test:
      - {alertname: AdpsgdScriptStalled, eval_time: 5m}
      - alertname: AdpsgdScriptStalled
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: a, run: r, node: n0}
            exp_annotations:
              summary: The script of node n0 in run r hangs
              description: It has made no step for far longer than it usually does. The node's log has its stack.
              runbook_url: docs/reference/alerts.md#adpsgdscriptstalled
      - {alertname: AdpsgdScriptStalled, eval_time: 20m}

  - name: a node that exchanges nothing is told of until it does, and one with another problem is not
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x20
      - series: adpsgd_problem{job="j", instance="a", kind="exchanges"}
        values: 0x5 1x8 0x6
      - series: adpsgd_problem{job="j", instance="a", kind="storage"}
        values: 1x20
    alert_rule_test:
      - {alertname: AdpsgdNotExchanging, eval_time: 5m}
      - alertname: AdpsgdNotExchanging
        eval_time: 8m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: a, run: r, node: n0, kind: exchanges}
            exp_annotations:
              summary: Node n0 of run r trains alone
              description: >-
                It exchanges nothing with the others, so its model goes its own way. Its status and log say why.
              runbook_url: docs/reference/alerts.md#adpsgdnotexchanging
      - {alertname: AdpsgdNotExchanging, eval_time: 16m}

  - name: models that get further and further apart are told of, and those that stay apart as they are, are not
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="drifts", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x120
      - series: adpsgd_run_info{job="j", instance="b", run="steady", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x120
      - series: adpsgd_run_info{job="j", instance="c", run="apart", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x120
      - series: adpsgd_consensus_distance{job="j", instance="a"}
        values: 0.04x40 0.04+0.01x30 0.05x50
      - series: adpsgd_consensus_distance{job="j", instance="b"}
        values: 0.2x120
      - series: adpsgd_consensus_distance{job="j", instance="c"}
        values: 0.01x90 0.75x30
    alert_rule_test:
      - {alertname: AdpsgdModelsDriftApart, eval_time: 40m}
      - alertname: AdpsgdModelsDriftApart
        eval_time: 70m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, run: drifts}
            exp_annotations:
              summary: The models of run drifts drift apart
              description: Two nodes that meet differ by 28% of their parameters' norm.
              runbook_url: docs/reference/alerts.md#adpsgdmodelsdriftapart
      - alertname: AdpsgdModelsDriftApart
        eval_time: 115m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, run: apart}
            exp_annotations:
              summary: The models of run apart drift apart
              description: Two nodes that meet differ by 75% of their parameters' norm.
              runbook_url: docs/reference/alerts.md#adpsgdmodelsdriftapart

  - name: a loss that stays infinite, or a node that gave its model up, is told of
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x30
      - series: adpsgd_run_info{job="j", instance="b", run="r", node="n1", version="1", algorithm="ad-psgd"}
        values: 1x30
      - series: adpsgd_loss_non_finite{job="j", instance="a"}
        values: 0x5 1x10 0x15
      - series: adpsgd_phase{job="j", instance="a", phase="poisoned"}
        values: 0x30
      - series: adpsgd_loss_non_finite{job="j", instance="b"}
        values: 0x30
      - series: adpsgd_phase{job="j", instance="b", phase="poisoned"}
        values: 0x20 1x10
    alert_rule_test:
      - {alertname: AdpsgdLossNotFinite, eval_time: 5m}
      - alertname: AdpsgdLossNotFinite
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: critical, job: j, instance: a, run: r, node: n0}
            exp_annotations:
              summary: The loss of node n0 in run r is not finite
              description: >-
                Its parameters reach nobody once they are not finite either, and then the node ends within
                `--poison-timeout`.
              runbook_url: docs/reference/alerts.md#adpsgdlossnotfinite
      - alertname: AdpsgdLossNotFinite
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, job: j, instance: b, run: r, node: n1}
            exp_annotations:
              summary: The loss of node n1 in run r is not finite
              description: >-
                Its parameters reach nobody once they are not finite either, and then the node ends within
                `--poison-timeout`.
              runbook_url: docs/reference/alerts.md#adpsgdlossnotfinite

  - name: a node whose checkpoints fail, from the start or later, is told of, and one that writes none by itself is not
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x60
      - series: adpsgd_run_info{job="j", instance="b", run="r", node="n1", version="1", algorithm="ad-psgd"}
        values: 1x60
      - series: adpsgd_run_info{job="j", instance="c", run="r", node="n2", version="1", algorithm="ad-psgd"}
        values: 1x60
      - series: adpsgd_process_start_time_seconds{job="j", instance="a"}
        values: 0x60
      - series: adpsgd_process_start_time_seconds{job="j", instance="b"}
        values: 600x60
      - series: adpsgd_process_start_time_seconds{job="j", instance="c"}
        values: 0x60
      - series: adpsgd_checkpoint_interval_seconds{job="j", instance="a"}
        values: 300x60
      - series: adpsgd_checkpoint_interval_seconds{job="j", instance="b"}
        values: 300x60
      - series: adpsgd_checkpoint_interval_seconds{job="j", instance="c"}
        values: 0x60
      - series: adpsgd_checkpoint_timestamp_seconds{job="j", instance="a"}
        values: 0+60x30 1800x15 2700+60x15
      - series: adpsgd_checkpoint_timestamp_seconds{job="j", instance="b"}
        values: NaN NaN NaN NaN NaN
      - series: adpsgd_phase{job="j", instance="a", phase="training"}
        values: 1x60
      - series: adpsgd_phase{job="j", instance="b", phase="training"}
        values: 1x30 0x30
      - series: adpsgd_phase{job="j", instance="c", phase="training"}
        values: 1x60
    alert_rule_test:
      - {alertname: AdpsgdCheckpointTooOld, eval_time: 25m}
      - alertname: AdpsgdCheckpointTooOld
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: b, run: r, node: n1}
            exp_annotations:
              summary: Node n1 of run r writes no checkpoints
              description: The newest is 20m 0s old. If all nodes stop, so much is lost.
              runbook_url: docs/reference/alerts.md#adpsgdcheckpointtooold
      - {alertname: AdpsgdCheckpointTooOld, eval_time: 45m}
      - {alertname: AdpsgdCheckpointTooOld, eval_time: 55m}

  - name: a disk without room for two checkpoints, or that fills by the hour, is told of
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x120
      - series: adpsgd_run_info{job="j", instance="b", run="r", node="n1", version="1", algorithm="ad-psgd"}
        values: 1x120
      - series: adpsgd_checkpoint_bytes{job="j", instance="a"}
        values: 1000x120
      - series: adpsgd_checkpoint_bytes{job="j", instance="b"}
        values: 1000x120
      - series: adpsgd_disk_size_bytes{job="j", instance="a", folder="output"}
        values: 1000000x120
      - series: adpsgd_disk_size_bytes{job="j", instance="b", folder="checkpoints"}
        values: 1000000x120
      - series: adpsgd_disk_free_bytes{job="j", instance="a", folder="output"}
        values: 500000x60 1024x60
      - series: adpsgd_disk_free_bytes{job="j", instance="b", folder="checkpoints"}
        values: 240000-1000x60 240000x60
    alert_rule_test:
      - {alertname: AdpsgdDiskSoonFull, eval_time: 30m}
      - alertname: AdpsgdDiskSoonFull
        eval_time: 60m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: b, run: r, node: n1, folder: checkpoints}
            exp_annotations:
              summary: The disk for the checkpoints of node n1 in run r is soon full
              description: 175.8kiB are free. A full disk costs checkpoints, not the training.
              runbook_url: docs/reference/alerts.md#adpsgddisksoonfull
      - alertname: AdpsgdDiskSoonFull
        eval_time: 110m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, instance: a, run: r, node: n0, folder: output}
            exp_annotations:
              summary: The disk for the output of node n0 in run r is soon full
              description: 1kiB are free. A full disk costs checkpoints, not the training.
              runbook_url: docs/reference/alerts.md#adpsgddisksoonfull

  - name: a certificate that nobody renews is told of, and one that lives briefly and is renewed is not
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x240
      - series: adpsgd_run_info{job="j", instance="b", run="r", node="n1", version="1", algorithm="ad-psgd"}
        values: 1x240
      # Of 90 days, with 14 days and 2 hours left at first.
      - series: adpsgd_certificate_begins_timestamp_seconds{job="j", instance="a"}
        values: -6559200x240
      - series: adpsgd_certificate_expires_timestamp_seconds{job="j", instance="a"}
        values: 1216800x240
      # Of a run's key: of 48 hours, never with less than 16 left.
      - series: adpsgd_certificate_begins_timestamp_seconds{job="j", instance="b"}
        values: -115200+60x240
      - series: adpsgd_certificate_expires_timestamp_seconds{job="j", instance="b"}
        values: 57600+60x240
    alert_rule_test:
      - {alertname: AdpsgdCertificateExpires, eval_time: 1h}
      - alertname: AdpsgdCertificateExpires
        eval_time: 3h
        exp_alerts:
          - exp_labels: {severity: critical, job: j, instance: a, run: r, node: n0}
            exp_annotations:
              summary: The certificate of node n0 in run r expires
              description: Nobody has renewed it, and in 13d 23h 0m 0s its peers will refuse it.
              runbook_url: docs/reference/alerts.md#adpsgdcertificateexpires

  - name: nodes of one name that have never met are two runs, but not on two clusters
    interval: 1m
    input_series:
      - series: adpsgd_run_info{job="j", instance="a", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x30
      - series: adpsgd_run_info{job="j", instance="b", run="r", node="n1", version="1", algorithm="ad-psgd"}
        values: 1x30
      - series: adpsgd_run_info{job="k", instance="c", run="r", node="n0", version="1", algorithm="ad-psgd"}
        values: 1x30
      - series: adpsgd_run_started_timestamp_seconds{job="j", instance="a"}
        values: 100x30
      - series: adpsgd_run_started_timestamp_seconds{job="j", instance="b"}
        values: 160x15 100x15
      - series: adpsgd_run_started_timestamp_seconds{job="k", instance="c"}
        values: 200x30
    alert_rule_test:
      - {alertname: AdpsgdTwoRunsOfOneName, eval_time: 1m}
      - alertname: AdpsgdTwoRunsOfOneName
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, job: j, run: r}
            exp_annotations:
              summary: Two runs are called r
              description: Their nodes have never met, so each trains a model of its own.
              runbook_url: docs/reference/alerts.md#adpsgdtworunsofonename
      - {alertname: AdpsgdTwoRunsOfOneName, eval_time: 20m}
