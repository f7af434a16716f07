# Run with `promtool test rules`. Each fault lasts from minute 10 to minute 80.
rule_files: [alerts.yml]
tests:
  - interval: 1m
    input_series:
      - series: up{job="consilience"}
        values: 1x9 0x69 1x20
      - series: up{job="other"}
        values: 0x100
    alert_rule_test:
      - { alertname: ConsilienceDown, eval_time: 11m }
      - alertname: ConsilienceDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, job: consilience }
            exp_annotations: { summary: The node is down or unresponsive }
      - { alertname: ConsilienceDown, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_writable
        values: 1x9 0x69 1x20
    alert_rule_test:
      - { alertname: ConsilienceWritesFailing, eval_time: 10m }
      - alertname: ConsilienceWritesFailing
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: Writes are failing }
      - { alertname: ConsilienceWritesFailing, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_lost_patterns{space="a"}
        values: 0x9 1x69 0x20
      - series: consilience_lost_patterns{space="b"}
        values: 0x9 1x69 0x20
    alert_rule_test:
      - { alertname: ConsiliencePatternsLost, eval_time: 14m }
      - alertname: ConsiliencePatternsLost
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: Patterns are lost }
      - { alertname: ConsiliencePatternsLost, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_peer_state{peer="a",state="behind"}
        values: _x10 1x9 stale
      - series: consilience_peer_state{peer="a",state="unreachable"}
        values: _x20 1x59 stale
      - series: consilience_peer_state{peer="b",state="alive"}
        values: 1x100
    alert_rule_test:
      - { alertname: ConsiliencePeerOutOfSync, eval_time: 24m }
      - alertname: ConsiliencePeerOutOfSync
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, peer: a }
            exp_annotations: { summary: A peer is unreachable or behind }
      - { alertname: ConsiliencePeerOutOfSync, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_peer_state{peer="a",state="needs an upgrade"}
        values: _x10 1x69 stale
    alert_rule_test:
      - { alertname: ConsiliencePeerNeedsUpgrade, eval_time: 14m }
      - alertname: ConsiliencePeerNeedsUpgrade
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, peer: a }
            exp_annotations: { summary: A peer needs an upgrade }
      - { alertname: ConsiliencePeerNeedsUpgrade, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_log_bytes
        values: 1e9x100
      - series: consilience_disk_free_bytes
        values: 3e9x9 2e9x69 3e9x20
    alert_rule_test:
      - { alertname: ConsilienceDiskFilling, eval_time: 24m }
      - alertname: ConsilienceDiskFilling
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: The log is filling the disk }
      - { alertname: ConsilienceDiskFilling, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_configured_peer_state{address="a",state="never reached"}
        values: _x10 1x69 stale
      - series: consilience_configured_peer_state{address="b",state="this node"}
        values: 1x100
    alert_rule_test:
      - { alertname: ConsiliencePeerNeverReached, eval_time: 14m }
      - alertname: ConsiliencePeerNeverReached
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, address: a }
            exp_annotations: { summary: A configured peer was never reached }
      - { alertname: ConsiliencePeerNeverReached, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_peer_unconfirmed_events{peer="a"}
        values: 3x100
      - series: consilience_peer_state{peer="a",state="in sync"}
        values: 1x9 stale _x69 1x20
    alert_rule_test:
      - { alertname: ConsilienceChangesUnsent, eval_time: 14m }
      - alertname: ConsilienceChangesUnsent
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: Changes are not leaving the node }
      - { alertname: ConsilienceChangesUnsent, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_unfinished_erasures
        values: 0x9 1x69 0x20
    alert_rule_test:
      - { alertname: ConsilienceErasureUnfinished, eval_time: 69m }
      - alertname: ConsilienceErasureUnfinished
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: An erasure is unfinished }
      - { alertname: ConsilienceErasureUnfinished, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_commit_duration_seconds_bucket{le="0.5"}
        values: 0+10x9 90x69 100+10x20
      - series: consilience_commit_duration_seconds_bucket{le="1"}
        values: 0+10x100
      - series: consilience_commit_duration_seconds_bucket{le="+Inf"}
        values: 0+10x100
    alert_rule_test:
      - { alertname: ConsilienceCommitsSlow, eval_time: 19m }
      - alertname: ConsilienceCommitsSlow
        eval_time: 20m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: Commits are slow }
      - { alertname: ConsilienceCommitsSlow, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_healthy
        values: 1x9 0x69 1x20
    alert_rule_test:
      - { alertname: ConsilienceUnhealthy, eval_time: 29m }
      - alertname: ConsilienceUnhealthy
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: The health check fails for another reason }
      - { alertname: ConsilienceUnhealthy, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_remote_failing_seconds{remote="a"}
        values: 0x9 1+60x69 0x20
    alert_rule_test:
      - { alertname: ConsilienceRemoteFailing, eval_time: 24m }
      - alertname: ConsilienceRemoteFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, remote: a }
            exp_annotations: { summary: A remote is failing }
      - { alertname: ConsilienceRemoteFailing, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_space_numbers
        values: 54000x9 54100x69 54000x20
      - series: consilience_space_numbers_limit
        values: 60100x100
    alert_rule_test:
      - { alertname: ConsilienceSpacesRunningOut, eval_time: 24m }
      - alertname: ConsilienceSpacesRunningOut
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: The node is close to its limit on spaces }
      - { alertname: ConsilienceSpacesRunningOut, eval_time: 85m }

  - interval: 1m
    input_series:
      - series: consilience_node_feed_refused_patterns_total
        values: 0x9 1+1x69 70x20
      - series: consilience_node_feed_failures_total
        values: 0x9 1+1x69 70x20
    alert_rule_test:
      - { alertname: ConsiliencePatternsRefused, eval_time: 10m }
      - alertname: ConsiliencePatternsRefused
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: Reported patterns are refused }
      - { alertname: ConsilienceReportsFailing, eval_time: 50m }
      - { alertname: ConsiliencePatternsRefused, eval_time: 96m }

  - interval: 1m
    input_series:
      - series: consilience_node_feed_refused_patterns_total
        values: 0x100
      - series: consilience_node_feed_failures_total
        values: 0x9 1+1x69 70x20
    alert_rule_test:
      - { alertname: ConsilienceReportsFailing, eval_time: 25m }
      - alertname: ConsilienceReportsFailing
        eval_time: 26m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: Reports are failing }
      - { alertname: ConsilienceReportsFailing, eval_time: 96m }
