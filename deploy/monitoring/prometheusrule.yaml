# rules.yml as the Prometheus operator takes it. What follows `spec:` is written by `make rules`.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: adpsgd
  labels:
    app.kubernetes.io/name: adpsgd-node
spec:
  # Rules for Prometheus: values of whole runs for the dashboard, and alerts. `runbook_url` leads to what to do at an alert:
  # `make rules DOCS=https://...` lets it lead to your copy of docs/, in the rules for the Prometheus operator. Runs are
  # distinguished by job, namespace (on Kubernetes) and name.
  groups:
    - name: adpsgd-runs
      rules:
        # Samples a second of each node, and of all together. Over three minutes, as a rate needs two scrapes, and
        # Prometheus makes one a minute by default.
        - record: node:adpsgd_samples:rate1m
          expr: |
            sum by (job, namespace, run, node) (
              rate(adpsgd_samples_total[3m]) * on (job, instance) group_left (run, node) adpsgd_run_info
            )
        - record: run:adpsgd_samples:rate1m
          expr: sum by (job, namespace, run) (node:adpsgd_samples:rate1m)

        # How fast a node is against the one in the middle: 0.5 is half as fast.
        - record: node:adpsgd_speed:ratio
          expr: |
            node:adpsgd_samples:rate1m
              / on (job, namespace, run) group_left ()
            quantile by (job, namespace, run) (0.5, node:adpsgd_samples:rate1m)

        # The line of the dashboard's graphs to which a node belongs: its own in a run of up to 24 nodes, else one of three.
        - record: node:adpsgd_line:info
          expr: |
            label_replace(
              adpsgd_run_info and on (job, namespace, run) (count by (job, namespace, run) (adpsgd_run_info) <= 24),
              "line", "$1", "node", "(.*)"
            )
              or on (job, instance)
            label_replace(adpsgd_run_info and on (job, instance) (adpsgd_problem == 1), "line", "nodes with a problem", "", "")
              or on (job, instance)
            label_replace(
              adpsgd_run_info and on (job, namespace, run, node) (node:adpsgd_speed:ratio < 0.5), "line", "slow nodes", "", ""
            )
              or on (job, instance)
            label_replace(adpsgd_run_info, "line", "other nodes", "", "")

        # How far the models are apart, over the latest exchange of each node.
        - record: run:adpsgd_consensus_distance:avg
          expr: |
            avg by (job, namespace, run) (
              (adpsgd_consensus_distance >= 0) * on (job, instance) group_left (run) adpsgd_run_info
            )

        # Members that ended without saying goodbye, or whose script failed for good, as the node sees it that sees most.
        - record: run:adpsgd_members_lost:max
          expr: |
            max by (job, namespace, run) (
              sum without (state) (adpsgd_members{state=~"dead|failed"})
                * on (job, instance) group_left (run) adpsgd_run_info
            )

        - record: run:adpsgd_remaining_seconds:max
          expr: |
            max by (job, namespace, run) (
              adpsgd_run_remaining_seconds * on (job, instance) group_left (run) adpsgd_run_info
            )

    - name: adpsgd-alerts
      rules:
        - alert: AdpsgdNodeLost
          expr: |
            max by (job, namespace, run, member) (
              adpsgd_member_lost * on (job, instance) group_left (run) adpsgd_run_info
            )
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: Node {{ $labels.member }} of run {{ $labels.run }} is lost
            description: It does not answer, or its script failed for good. The others train on.
            runbook_url: docs/reference/alerts.md#adpsgdnodelost

        # Had more than five minutes to go when it was last seen: a run that reaches its target ends without an alert.
        - alert: AdpsgdRunGone
          expr: |
            last_over_time(run:adpsgd_remaining_seconds:max[1h]) > 300
              unless on (job, namespace, run) run:adpsgd_remaining_seconds:max
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: No node of run {{ $labels.run }} answers, and it was not finished
            description: When it was last seen it had {{ $value | humanizeDuration }} to go.
            runbook_url: docs/reference/alerts.md#adpsgdrungone

        - alert: AdpsgdScriptStalled
          expr: (adpsgd_trainer_stalled == 1) * on (job, instance) group_left (run, node) adpsgd_run_info
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: The script of node {{ $labels.node }} in run {{ $labels.run }} hangs
            description: It has made no step for far longer than it usually does. The node's log has its stack.
            runbook_url: docs/reference/alerts.md#adpsgdscriptstalled

        # The node itself knows how long its exchanges take, and how often they are due.
        - alert: AdpsgdNotExchanging
          expr: (adpsgd_problem{kind="exchanges"} == 1) * on (job, instance) group_left (run, node) adpsgd_run_info
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: Node {{ $labels.node }} of run {{ $labels.run }} trains alone
            description: It exchanges nothing with the others, so its model goes its own way. Its status and log say why.
            runbook_url: docs/reference/alerts.md#adpsgdnotexchanging

        # Twice as far apart as half an hour ago, and far by any measure; or further than models of one run ever are.
        - alert: AdpsgdModelsDriftApart
          expr: |
            avg_over_time(run:adpsgd_consensus_distance:avg[10m]) > 0.5
              or
            (
              avg_over_time(run:adpsgd_consensus_distance:avg[10m]) > 0.1
                and
              avg_over_time(run:adpsgd_consensus_distance:avg[10m])
                > 2 * avg_over_time(run:adpsgd_consensus_distance:avg[10m] offset 30m)
            )
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: The models of run {{ $labels.run }} drift apart
            description: Two nodes that meet differ by {{ $value | humanizePercentage }} of their parameters' norm.
            runbook_url: docs/reference/alerts.md#adpsgdmodelsdriftapart

        # For a minute: a gradient scaler tries a scale now and then that makes the loss infinite.
        - alert: AdpsgdLossNotFinite
          expr: |
            (adpsgd_loss_non_finite + ignoring (phase) adpsgd_phase{phase="poisoned"} > 0)
              * on (job, instance) group_left (run, node) adpsgd_run_info
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: The loss of node {{ $labels.node }} in run {{ $labels.run }} is not finite
            description: >-
              Its parameters reach nobody once they are not finite either, and then the node ends within
              `--poison-timeout`.
            runbook_url: docs/reference/alerts.md#adpsgdlossnotfinite

        # Counted from the node's start at the earliest: what it found there may be of last week.
        - alert: AdpsgdCheckpointTooOld
          expr: |
            (
              time() - (adpsgd_checkpoint_timestamp_seconds > adpsgd_process_start_time_seconds
                        or adpsgd_process_start_time_seconds)
                > 3 * (adpsgd_checkpoint_interval_seconds > 0)
                and on (job, instance) adpsgd_phase{phase="training"} == 1
            ) * on (job, instance) group_left (run, node) adpsgd_run_info
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: Node {{ $labels.node }} of run {{ $labels.run }} writes no checkpoints
            description: The newest is {{ $value | humanizeDuration }} old. If all nodes stop, so much is lost.
            runbook_url: docs/reference/alerts.md#adpsgdcheckpointtooold

        # No room for two more checkpoints; or less than a fifth is free, and at this pace nothing in four hours.
        - alert: AdpsgdDiskSoonFull
          expr: |
            (
              adpsgd_disk_free_bytes < on (job, instance) group_left () 2 * adpsgd_checkpoint_bytes
                or
              (
                adpsgd_disk_free_bytes < 0.2 * adpsgd_disk_size_bytes
                  and predict_linear(adpsgd_disk_free_bytes[1h], 4 * 3600) < 0
              )
            ) * on (job, instance) group_left (run, node) adpsgd_run_info
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The disk for the {{ $labels.folder }} of node {{ $labels.node }} in run {{ $labels.run }} is soon full
            description: "{{ $value | humanize1024 }}B are free. A full disk costs checkpoints, not the training."
            runbook_url: docs/reference/alerts.md#adpsgddisksoonfull

        # Whoever renews certificates does so with a third of their life left, a node with the run's key included.
        - alert: AdpsgdCertificateExpires
          expr: |
            (
              adpsgd_certificate_expires_timestamp_seconds - time() < 14 * 86400
                and
              adpsgd_certificate_expires_timestamp_seconds - time()
                < 0.2 * (adpsgd_certificate_expires_timestamp_seconds - adpsgd_certificate_begins_timestamp_seconds)
            ) * on (job, instance) group_left (run, node) adpsgd_run_info
          for: 5m
          labels:
            severity: critical
          annotations:
            summary: The certificate of node {{ $labels.node }} in run {{ $labels.run }} expires
            description: Nobody has renewed it, and in {{ $value | humanizeDuration }} its peers will refuse it.
            runbook_url: docs/reference/alerts.md#adpsgdcertificateexpires

        # Nodes that have met agree on when their run began.
        - alert: AdpsgdTwoRunsOfOneName
          expr: |
            max by (job, namespace, run) (
              adpsgd_run_started_timestamp_seconds * on (job, instance) group_left (run) adpsgd_run_info
            )
              >
            min by (job, namespace, run) (
              adpsgd_run_started_timestamp_seconds * on (job, instance) group_left (run) adpsgd_run_info
            )
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: Two runs are called {{ $labels.run }}
            description: Their nodes have never met, so each trains a model of its own.
            runbook_url: docs/reference/alerts.md#adpsgdtworunsofonename
