# Alert rules for Prometheus: rule_files: [alerts.yml]. The metrics come from pairvol-array --http.
groups:
  - name: pairvol
    rules:
      - alert: PairvolArrayDown
        expr: up{job="pairvol"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} does not answer"
      - alert: PairvolLinkDown
        expr: pairvol_link_up == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} cannot reach array {{ $labels.peer }}"
          description: "Hosts write to one copy only, or wait, as the fence level says. pairctl status tells which."
      - alert: PairvolPairSuspended
        expr: pairvol_pair_state{state="PSUE"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Pair {{ $labels.pair }} does not mirror since a fault"
          description: "pairctl status names what mends it."
      - alert: PairvolReplicaNeedsOperator
        expr: pairvol_pair_trouble{kind=~"split_brain|rolled_back|disk_failed"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Pair {{ $labels.pair }} at {{ $labels.instance }}: {{ $labels.kind }}"
          description: "An operator has to name the good side: pairctl status says how."
      - alert: PairvolCopyStandsStill
        expr: pairvol_pair_state{state="COPY"} == 1 and on (instance, pair) delta(pairvol_pair_differing_bytes[10m]) >= 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Pair {{ $labels.pair }} has copied nothing for ten minutes"
