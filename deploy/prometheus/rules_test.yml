# promtool test rules rules_test.yml
# Each test has one series that raises the alert, and others that must not.
rule_files: [rules.yml]
evaluation_interval: 1m
tests:
  - name: a restart, and other jobs, raise no alert
    interval: 1m
    input_series:
      - {series: 'up{instance="a", job="tallystick"}', values: '0x20'}
      - {series: 'up{instance="b", job="tallystick"}', values: '1x18 0 0'}
      - {series: 'up{instance="c", job="other"}', values: '0x20'}
    alert_rule_test:
      - alertname: TallystickNodeDown
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical, job: tallystick}
            exp_annotations: {summary: "a does not answer."}

  - name: an election raises no alert
    interval: 1m
    input_series:
      - {series: 'tallystick_has_leader{instance="a"}', values: '1x18 0 0'}
      - {series: 'tallystick_has_leader{instance="b"}', values: '1x19 0'}
    alert_rule_test:
      - alertname: TallystickNoLeader
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations: {summary: "a has no leader."}

  - name: a restart raises no alert
    interval: 1m
    input_series:
      - {series: 'tallystick_member_connected{instance="a", member="b"}', values: '0x20'}
      - {series: 'tallystick_member_connected{instance="a", member="c"}', values: '1x18 0 0'}
    alert_rule_test:
      - alertname: TallystickMemberUnreachable
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning, member: b}
            exp_annotations: {summary: "The leader does not reach b."}

  - name: a new node that learns a high term raises no alert
    interval: 1m
    input_series:
      - {series: 'tallystick_term{instance="a"}', values: '1+1x20'}
      - {series: 'tallystick_term{instance="b"}', values: '0x10 90x9'}
    alert_rule_test:
      - alertname: TallystickFrequentElections
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "a saw more than 5 elections in 15 minutes."}

  - name: entries in flight are no lag
    interval: 1m
    input_series:
      - {series: 'tallystick_commit_index{instance="a"}', values: '5000+60000x20'}
      - {series: 'tallystick_member_match_index{instance="a", member="b"}', values: '0+30000x20'}
      - {series: 'tallystick_member_match_index{instance="a", member="c"}', values: '0+60000x20'}
    alert_rule_test:
      - alertname: TallystickReplicationLag
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning, member: b}
            exp_annotations: {summary: "The journal of b is more than a minute behind."}

  - name: one entry of an idle cluster is lag
    interval: 1m
    input_series:
      - {series: 'tallystick_commit_index{instance="a"}', values: '8x20'}
      - {series: 'tallystick_applied_index{instance="a"}', values: '7x20'}
      - {series: 'tallystick_commit_index{instance="b"}', values: '8x20'}
      - {series: 'tallystick_applied_index{instance="b"}', values: '8x20'}
    alert_rule_test:
      - alertname: TallystickApplyLag
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "The state of a is more than a minute behind."}

  - name: the reserve is not free
    interval: 1m
    input_series:
      - {series: 'tallystick_disk_size_bytes{instance="a"}', values: '100x20'}
      - {series: 'tallystick_disk_free_bytes{instance="a"}', values: '30x20'}
      - {series: 'tallystick_disk_reserve_bytes{instance="a"}', values: '20x20'}
      - {series: 'tallystick_disk_size_bytes{instance="b"}', values: '100x20'}
      - {series: 'tallystick_disk_free_bytes{instance="b"}', values: '30x20'}
      - {series: 'tallystick_disk_reserve_bytes{instance="b"}', values: '1x20'}
    alert_rule_test:
      - alertname: TallystickDiskNearlyFull
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "a has 10% of its disk left for writes."}

  - name: a clock that is behind counts too
    interval: 1m
    input_series:
      - {series: 'tallystick_clock_offset_ms{instance="a"}', values: '-3000x20'}
      - {series: 'tallystick_clock_offset_ms{instance="b"}', values: '1500x20'}
    alert_rule_test:
      - alertname: TallystickClockDifference
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "The clock of a is 3s off."}

  - name: 20 days are too few, 22 are enough
    interval: 1m
    input_series:
      - {series: 'tallystick_certificate_expiry_timestamp_seconds{instance="a", setting="tls_cert"}', values: '1728000x20'}
      - {series: 'tallystick_certificate_expiry_timestamp_seconds{instance="a", setting="tls_ca"}', values: '1900800x20'}
    alert_rule_test:
      - alertname: TallystickCertificateExpires
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning, setting: tls_cert}
            exp_annotations: {summary: "tls_cert of a has less than 21 days left."}

  - name: rare slow syncs, and an idle node, raise no alert
    interval: 1m
    input_series:
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="a", le="0.1"}', values: '0+950x20'}
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="a", le="1.0"}', values: '0+1000x20'}
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="a", le="+Inf"}', values: '0+1000x20'}
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="b", le="0.1"}', values: '0+995x20'}
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="b", le="1.0"}', values: '0+1000x20'}
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="b", le="+Inf"}', values: '0+1000x20'}
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="c", le="0.1"}', values: '0+0x20'}
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="c", le="1.0"}', values: '0+0x20'}
      - {series: 'tallystick_journal_sync_seconds_bucket{instance="c", le="+Inf"}', values: '0+0x20'}
    alert_rule_test:
      - alertname: TallystickSlowSync
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "More than 1% of the syncs of a take over 100 ms."}

  - name: a running sync raises no alert
    interval: 1m
    input_series:
      - {series: 'tallystick_journal_sync_running_seconds{instance="a"}', values: '0x19 40'}
      - {series: 'tallystick_journal_sync_running_seconds{instance="b"}', values: '0.2x20'}
    alert_rule_test:
      - alertname: TallystickSyncHangs
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical}
            exp_annotations: {summary: "The disk of a does not finish a sync."}

  - name: one election raises no alert
    interval: 1m
    input_series:
      - {series: 'tallystick_refused_writes_total{instance="a", reason="DISK_FULL"}', values: '0+3x20'}
      - {series: 'tallystick_refused_writes_total{instance="a", reason="NO_LEADER"}', values: '0x19 500'}
    alert_rule_test:
      - alertname: TallystickWritesRefused
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical, reason: DISK_FULL}
            exp_annotations: {summary: "a keeps refusing writes: DISK_FULL."}

  - name: earlier refusals raise no alert
    interval: 1m
    input_series:
      - {series: 'tallystick_refused_calls_total{instance="a"}', values: '0+3x20'}
      - {series: 'tallystick_refused_calls_total{instance="b"}', values: '500x20'}
    alert_rule_test:
      - alertname: TallystickCallsRefused
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning}
            exp_annotations: {summary: "a keeps reaching max_concurrent_calls."}

  - name: the alarms of access control raise alerts
    interval: 1m
    input_series:
      - {series: 'tallystick_alarm{instance="a", alarm="AUDIT_FAILED"}', values: '1x5'}
      - {series: 'tallystick_alarm{instance="b", alarm="ACCESS_UNREADABLE"}', values: '1x5'}
    alert_rule_test:
      - alertname: TallystickAlarm
        eval_time: 5m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical, alarm: AUDIT_FAILED}
            exp_annotations: {summary: "a reports AUDIT_FAILED."}
          - exp_labels: {instance: b, severity: critical, alarm: ACCESS_UNREADABLE}
            exp_annotations: {summary: "b reports ACCESS_UNREADABLE."}

  - name: an alarm that has ended raises no alert
    interval: 1m
    input_series:
      - {series: 'tallystick_alarm{instance="a", alarm="DISK_FULL"}', values: '1x20'}
      - {series: 'tallystick_alarm{instance="b", alarm="DISK_FULL"}', values: '1x18 stale'}
    alert_rule_test:
      - alertname: TallystickAlarm
        eval_time: 20m
        exp_alerts:
          - exp_labels: {instance: a, severity: critical, alarm: DISK_FULL}
            exp_annotations: {summary: "a reports DISK_FULL."}

  - name: only a node whose encryption still waits raises an alert
    interval: 1m
    input_series:
      - {series: 'tallystick_encryption{instance="a", state="waits_for_disk_space"}', values: '1x70'}
      - {series: 'tallystick_encryption{instance="b", state="waits_for_disk_space"}', values: '1x30 stale'}
      - {series: 'tallystick_encryption{instance="c", state="on"}', values: '1x70'}
      - {series: 'tallystick_encryption{instance="d", state="off"}', values: '1x70'}
    alert_rule_test:
      - alertname: TallystickEncryptionWaits
        eval_time: 20m
      - alertname: TallystickEncryptionWaits
        eval_time: 70m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning, state: waits_for_disk_space}
            exp_annotations: {summary: "a has a master key, but keeps plain files: waits_for_disk_space."}

  - name: only rules that stay unenforced raise an alert
    interval: 1m
    input_series:
      - {series: 'tallystick_access_mode{instance="a", mode="log"}', values: '1x70'}
      - {series: 'tallystick_access_mode{instance="b", mode="off"}', values: '1x30 stale'}
      - {series: 'tallystick_access_mode{instance="c", mode="enforce"}', values: '1x70'}
      - {series: 'tallystick_access_mode{instance="d", mode="none"}', values: '1x70'}
    alert_rule_test:
      - alertname: TallystickAccessNotEnforced
        eval_time: 20m
      - alertname: TallystickAccessNotEnforced
        eval_time: 70m
        exp_alerts:
          - exp_labels: {instance: a, severity: warning, mode: log}
            exp_annotations: {summary: "a has access rules, but does not enforce them: log."}

  - name: only the leader's backlog raises alerts, and the workers of all nodes count
    interval: 1m
    input_series:
      - {series: 'tallystick_is_leader{instance="a"}', values: '1x20'}
      - {series: 'tallystick_is_leader{instance="b"}', values: '0x20'}
      - {series: 'tallystick_oldest_ready_run_seconds{instance="a", namespace="n", workflow="busy"}', values: '0+60x20'}
      - {series: 'tallystick_oldest_ready_run_seconds{instance="a", namespace="n", workflow="idle"}', values: '0x20'}
      - {series: 'tallystick_oldest_ready_run_seconds{instance="b", namespace="n", workflow="idle"}', values: '0+60x20'}
      - {series: 'tallystick_ready_runs{instance="a", namespace="n", workflow="busy"}', values: '9x20'}
      - {series: 'tallystick_ready_runs{instance="a", namespace="n", workflow="idle"}', values: '0x20'}
      - {series: 'tallystick_ready_runs{instance="a", namespace="n", workflow="lonely"}', values: '1x20'}
      - {series: 'tallystick_eligible_workers{instance="a", namespace="n", workflow="busy"}', values: '0x20'}
      - {series: 'tallystick_eligible_workers{instance="b", namespace="n", workflow="busy"}', values: '1x20'}
      - {series: 'tallystick_eligible_workers{instance="a", namespace="n", workflow="idle"}', values: '0x20'}
      - {series: 'tallystick_eligible_workers{instance="a", namespace="n", workflow="lonely"}', values: '0x20'}
    alert_rule_test:
      - alertname: TallystickBacklogOld
        eval_time: 20m
        exp_alerts:
          - exp_labels: {namespace: "n", workflow: busy, severity: warning}
            exp_annotations: {summary: "Runs of busy in n wait over 5 minutes for a worker."}
      - alertname: TallystickNoWorker
        eval_time: 20m
        exp_alerts:
          - exp_labels: {namespace: "n", workflow: lonely, severity: critical}
            exp_annotations: {summary: "No worker takes the runs of lonely in n."}

  - name: only a large share of failed runs raises an alert
    interval: 1m
    input_series:
      - {series: 'tallystick_ended_runs_total{namespace="n", workflow="bad", status="failed"}', values: '0+2x20'}
      - {series: 'tallystick_ended_runs_total{namespace="n", workflow="bad", status="done"}', values: '0+8x20'}
      - {series: 'tallystick_ended_runs_total{namespace="n", workflow="good", status="failed"}', values: '0+2x20'}
      - {series: 'tallystick_ended_runs_total{namespace="n", workflow="good", status="done"}', values: '0+98x20'}
    alert_rule_test:
      - alertname: TallystickRunsFailing
        eval_time: 20m
        exp_alerts:
          - exp_labels: {namespace: "n", workflow: bad, severity: warning}
            exp_annotations: {summary: "Over 10% of the runs of bad in n fail."}
