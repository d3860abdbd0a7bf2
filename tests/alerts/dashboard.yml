# Verifies the dashboard's "Missed ticks" panel. Run it with `scripts/alerts`, which extracts the query.
rule_files: [dashboard.rules]

tests:
  - name: shows the ticks that new processes counted before their first scrape, without adding them up
    interval: 1m
    input_series:
      - series: redlock_schedule_missed_ticks_total{schedule="billing", job="shop", instance="a"}
        values: _x10 3x5
      - series: redlock_schedule_missed_ticks_total{schedule="billing", job="shop", instance="b"}
        values: _x10 3x5
    promql_expr_test:
      - expr: missed_ticks
        eval_time: 12m
        exp_samples: [{ labels: 'missed_ticks{schedule="billing"}', value: 3 }]
