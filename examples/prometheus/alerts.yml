# Alert rules for the nodes that Prometheus scrapes in a job named `consilience`.
# Each summary is the title of a runbook in docs/operations/runbooks.md.
groups:
  - name: consilience
    rules:
      - alert: ConsilienceDown
        expr: up{job="consilience"} == 0
        for: 2m
        labels: { severity: critical }
        annotations: { summary: The node is down or unresponsive }

      - alert: ConsilienceWritesFailing
        expr: consilience_writable == 0
        for: 1m
        labels: { severity: critical }
        annotations: { summary: Writes are failing }

      - alert: ConsiliencePatternsLost
        expr: sum without (space) (consilience_lost_patterns) > 0
        for: 5m
        labels: { severity: critical }
        annotations: { summary: Patterns are lost }

      # A change from one of these states to another must not restart the delay.
      - alert: ConsiliencePeerOutOfSync
        expr: max without (state) (consilience_peer_state{state=~"unreachable|connecting|behind"})
        for: 15m
        labels: { severity: warning }
        annotations: { summary: A peer is unreachable or behind }

      - alert: ConsilienceRemoteFailing
        expr: consilience_remote_failing_seconds > 0
        for: 15m
        labels: { severity: warning }
        annotations: { summary: A remote is failing }

      - alert: ConsiliencePeerNeedsUpgrade
        expr: max without (state) (consilience_peer_state{state="needs an upgrade"})
        for: 5m
        labels: { severity: warning }
        annotations: { summary: A peer needs an upgrade }

      # A compaction or an erasure needs room for a copy of the log, and for its index.
      - alert: ConsilienceDiskFilling
        expr: consilience_disk_free_bytes < 2 * consilience_log_bytes + 256e6
        for: 15m
        labels: { severity: warning }
        annotations: { summary: The log is filling the disk }

      - alert: ConsiliencePeerNeverReached
        expr: max without (state) (consilience_configured_peer_state{state="never reached"})
        for: 5m
        labels: { severity: critical }
        annotations: { summary: A configured peer was never reached }

      # A busy node always has a few unconfirmed events, while its peers stay in sync.
      - alert: ConsilienceChangesUnsent
        expr: >-
          max without (peer, name) (
            consilience_peer_unconfirmed_events
            unless ignoring (state) consilience_peer_state{state=~"revoked|not admitted"}
          ) > 0
          unless max without (peer, name, state) (consilience_peer_state{state="in sync"})
        for: 5m
        labels: { severity: critical }
        annotations: { summary: Changes are not leaving the node }

      - alert: ConsilienceErasureUnfinished
        expr: consilience_unfinished_erasures > 0
        for: 1h
        labels: { severity: warning }
        annotations: { summary: An erasure is unfinished }

      - alert: ConsilienceCommitsSlow
        expr: histogram_quantile(0.9, rate(consilience_commit_duration_seconds_bucket[5m])) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations: { summary: Commits are slow }

      # The window spans three of Engram's runs.
      - alert: ConsiliencePatternsRefused
        expr: increase(consilience_node_feed_refused_patterns_total[15m]) > 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: Reported patterns are refused }

      # A run with refused patterns counts as a failure too. The delay outlasts a single failure.
      - alert: ConsilienceReportsFailing
        expr: >-
          increase(consilience_node_feed_failures_total[15m]) > 0
          unless increase(consilience_node_feed_refused_patterns_total[15m]) > 0
        for: 16m
        labels: { severity: warning }
        annotations: { summary: Reports are failing }

      - alert: ConsilienceSpacesRunningOut
        expr: consilience_space_numbers >= 0.9 * consilience_space_numbers_limit
        for: 15m
        labels: { severity: warning }
        annotations: { summary: The node is close to its limit on spaces }

      # This waits longer than the alerts that name a cause.
      - alert: ConsilienceUnhealthy
        expr: consilience_healthy == 0
        for: 20m
        labels: { severity: warning }
        annotations: { summary: The health check fails for another reason }
