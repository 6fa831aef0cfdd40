# Alert rules for Prometheus: rule_files: [alerts.yml]. The metrics come from pairvol-array --http.
groups:
  - name: pairvol
    rules:
      - alert: PairvolArrayDown
        expr: up{job="pairvol"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} is unreachable"
      - alert: PairvolLinkDown
        expr: pairvol_link_up == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Replication link from {{ $labels.instance }} to array {{ $labels.peer }} is down"
          description: "Depending on the fence level, writes are not replicated or are blocked. Run pairctl status."
      - alert: PairvolPairSuspended
        expr: pairvol_pair_state{state="PSUE"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Pair {{ $labels.pair }} is suspended after an error (PSUE) and is not replicating"
          description: "Run pairctl status for the cause and the recovery command."
      - alert: PairvolReplicaNeedsOperator
        expr: pairvol_pair_trouble{kind=~"split_brain|rolled_back|disk_failed"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Pair {{ $labels.pair }} at {{ $labels.instance }}: {{ $labels.kind }}"
          description: "Choose the resync source with pairctl resync --good. pairctl status shows the command."
      - alert: PairvolDataDamaged
        expr: pairvol_pair_trouble{kind=~"unreadable|mismatches"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Pair {{ $labels.pair }} has damaged blocks: {{ $labels.kind }}"
          description: "pairctl status names the blocks and the repair."
      - alert: PairvolCopyStandsStill
        expr: pairvol_pair_state{state="COPY"} == 1 and on (instance, pair) delta(pairvol_pair_differing_bytes[10m]) >= 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Pair {{ $labels.pair }} has made no copy progress for ten minutes"
      - alert: PairvolPairUnprotected
        expr: pairvol_pair_protected == 0 and on (instance, pair) pairvol_pair_stretched == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Stretched pair {{ $labels.pair }} would not survive the loss of a site"
          description: "Run pairctl status for the reason."
      - alert: PairvolWitnessUnusable
        expr: pairvol_witness_usable == 0 and on (instance) pairvol_pair_stretched == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} cannot use the witness"
          description: "Host I/O may stop if the peer is lost. Run pairctl status on this array for the cause."
      - alert: PairvolWitnessEndpointDown
        expr: pairvol_witness_endpoint_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Array {{ $labels.instance }} cannot use the witness endpoint {{ $labels.endpoint }}"
