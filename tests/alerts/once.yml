# Verifies the book's alert for jobs without a schedule. Run it with `scripts/alerts`, which extracts the rule.
rule_files: [once.rules]
evaluation_interval: 30m

tests:
  - name: fires before the first run, and 26 hours after the last one
    interval: 30m
    input_series:
      - series: redlock_jobs_total{outcome="ran", resource="billing", instance="a"}
        values: 0x3 1x60
    alert_rule_test:
      - { eval_time: 1h, alertname: BillingHasNotRun, exp_alerts: &firing [exp_labels: {}] }
      - { eval_time: 27h, alertname: BillingHasNotRun, exp_alerts: [] }
      - { eval_time: 29h, alertname: BillingHasNotRun, exp_alerts: *firing }

  - name: counts a run that a new process completed before its first scrape
    interval: 30m
    input_series:
      - series: redlock_jobs_total{outcome="ran", resource="billing", instance="a"}
        values: _x4 1x60
    alert_rule_test:
      - { eval_time: 27h, alertname: BillingHasNotRun, exp_alerts: [] }
      - { eval_time: 29h, alertname: BillingHasNotRun, exp_alerts: *firing }
