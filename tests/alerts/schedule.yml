# Verifies the book's alert for schedules. Run it with `scripts/alerts`, which extracts the rule.
#
# Time starts at zero, so the gauge's value is the number of seconds from the start of a test to the last success.
rule_files: [schedule.rules]
evaluation_interval: 5m

tests:
  - name: fires 26 hours after the last success, whatever other schedules do
    interval: 5m
    input_series:
      - series: redlock_schedule_last_success_timestamp_seconds{schedule="billing", instance="a"}
        values: 0x330
      - series: redlock_schedule_last_success_timestamp_seconds{schedule="export", instance="a"}
        values: 0+300x330
    alert_rule_test:
      - { eval_time: 26h, alertname: BillingHasNotRun, exp_alerts: [] }
      - { eval_time: 26h15m, alertname: BillingHasNotRun, exp_alerts: &firing [exp_labels: { schedule: billing }] }

  - name: stays silent if the schedule has stopped on one host but succeeds on another
    interval: 5m
    input_series:
      - series: redlock_schedule_last_success_timestamp_seconds{schedule="billing", instance="a"}
        values: 0x330
      - series: redlock_schedule_last_success_timestamp_seconds{schedule="billing", instance="b"}
        values: 0x287 86400x42
    alert_rule_test:
      - { eval_time: 27h, alertname: BillingHasNotRun, exp_alerts: [] }

  - name: fires if no host has ever read the record
    interval: 5m
    input_series:
      - series: redlock_schedule_last_success_timestamp_seconds{schedule="export", instance="a"}
        values: 0x5
    alert_rule_test:
      - { eval_time: 10m, alertname: BillingHasNotRun, exp_alerts: *firing }

  - name: stays silent through a short deploy, but fires once every host is gone
    interval: 5m
    input_series:
      - series: redlock_schedule_last_success_timestamp_seconds{schedule="billing", instance="a"}
        values: 0 0 stale _ 0 0 stale
    alert_rule_test:
      - { eval_time: 15m, alertname: BillingHasNotRun, exp_alerts: [] }
      - { eval_time: 40m, alertname: BillingHasNotRun, exp_alerts: *firing }

  - name: keeps firing while an overdue job's only host restarts
    interval: 5m
    input_series:
      - series: redlock_schedule_last_success_timestamp_seconds{schedule="billing", instance="a"}
        values: 0x323 stale 0
    alert_rule_test:
      - { eval_time: 27h, alertname: BillingHasNotRun, exp_alerts: *firing }
      - { eval_time: 27h5m, alertname: BillingHasNotRun, exp_alerts: *firing }
