# docs/operations/monitor.md says what to do about each alert.
groups:
  - name: tallystick
    rules:
      - alert: TallystickNodeDown
        expr: up{job=~".*tallystick.*"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer."

      - alert: TallystickNoLeader
        expr: tallystick_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader."

      - alert: TallystickMemberUnreachable
        expr: tallystick_member_connected == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "The leader does not reach {{ $labels.member }}."

      - alert: TallystickFrequentElections
        expr: changes(tallystick_term[15m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} saw more than 5 elections in 15 minutes."

      # Lag is measured in time: a number of entries that is normal under load is hours of writes without it.
      - alert: TallystickReplicationLag
        expr: tallystick_member_match_index < ignoring (member) group_left () tallystick_commit_index offset 1m
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The journal of {{ $labels.member }} is more than a minute behind."

      - alert: TallystickApplyLag
        expr: tallystick_applied_index < tallystick_commit_index offset 1m
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The state of {{ $labels.instance }} is more than a minute behind."

      - alert: TallystickDiskNearlyFull
        expr: (tallystick_disk_free_bytes - tallystick_disk_reserve_bytes) / tallystick_disk_size_bytes < 0.15
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left for writes."

      # Nodes raise CLOCK_SKEW at 5 s.
      - alert: TallystickClockDifference
        expr: abs(tallystick_clock_offset_ms) / 1000 > 2
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} is {{ $value | humanizeDuration }} off."

      - alert: TallystickCertificateExpires
        expr: tallystick_certificate_expiry_timestamp_seconds - time() < 21 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.setting }} of {{ $labels.instance }} has less than 21 days left."

      - alert: TallystickSlowSync
        expr: histogram_quantile(0.99, rate(tallystick_journal_sync_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than 1% of the syncs of {{ $labels.instance }} take over 100 ms."

      - alert: TallystickSyncHangs
        expr: tallystick_journal_sync_running_seconds > 10
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} does not finish a sync."

      # `for` is longer than the range, so that the refusals of a single election raise no alert.
      - alert: TallystickWritesRefused
        expr: rate(tallystick_refused_writes_total[2m]) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} keeps refusing writes: {{ $labels.reason }}."

      - alert: TallystickCallsRefused
        expr: rate(tallystick_refused_calls_total[2m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} keeps reaching max_concurrent_calls."

      - alert: TallystickAlarm
        expr: tallystick_alarm == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} reports {{ $labels.alarm }}."

      # An hour leaves time for the upgrade of the other nodes.
      - alert: TallystickEncryptionWaits
        expr: tallystick_encryption{state=~"waits_.+"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has a master key, but keeps plain files: {{ $labels.state }}."

      # An hour leaves time for a dry run.
      - alert: TallystickAccessNotEnforced
        expr: tallystick_access_mode{mode=~"log|off"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has access rules, but does not enforce them: {{ $labels.mode }}."

      # Every node reports all runs, but a node that is cut off reports old ones. So these rules ask the leader.
      - alert: TallystickBacklogOld
        expr: >-
          max by (job, namespace, workflow)
          (tallystick_oldest_ready_run_seconds and on (job, instance) tallystick_is_leader == 1) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Runs of {{ $labels.workflow }} in {{ $labels.namespace }} wait over 5 minutes for a worker."

      - alert: TallystickNoWorker
        expr: >-
          max by (job, namespace, workflow) (tallystick_ready_runs and on (job, instance) tallystick_is_leader == 1) > 0
          and sum by (job, namespace, workflow) (tallystick_eligible_workers) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No worker takes the runs of {{ $labels.workflow }} in {{ $labels.namespace }}."

      - alert: TallystickRunsFailing
        expr: >-
          sum by (job, namespace, workflow) (rate(tallystick_ended_runs_total{status="failed"}[15m]))
          / sum by (job, namespace, workflow) (rate(tallystick_ended_runs_total[15m])) > 0.1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Over 10% of the runs of {{ $labels.workflow }} in {{ $labels.namespace }} fail."
