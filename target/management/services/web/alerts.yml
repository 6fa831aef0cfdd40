# Alert rules for Prometheus: rule_files: [alerts.yml]. The metrics come from pairvol serve --http.
groups:
  - name: pairvol
    rules:
      - alert: PairvolArrayDown
        expr: up{job="pairvol"} == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} is unreachable"
      - alert: PairvolNoService
        expr: pairvol_health_level == 2
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} reports that hosts are refused"
          description: "Run pairvol health for the cause and the recovery command."
      - alert: PairvolAtRisk
        expr: pairvol_health_level == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Array {{ $labels.instance }} serves hosts, but is at risk"
          description: "Run pairvol health for the cause and the recovery command."
      - alert: PairvolLinkDown
        expr: pairvol_link_up == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Replication link from {{ $labels.instance }} to {{ $labels.peer }} is down"
          description: "Depending on the fence level, writes are not replicated or are blocked. Run pairvol status."
      - alert: PairvolPairSuspended
        expr: pairvol_pair_state{state="suspended"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Pair {{ $labels.pair }} is suspended after an error and is not replicating"
          description: "Run pairvol status for the cause and the recovery command."
      - alert: PairvolReplicaNeedsOperator
        expr: pairvol_pair_trouble{kind=~"split_brain|rolled_back|disk_failed"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Pair {{ $labels.pair }} at {{ $labels.instance }}: {{ $labels.kind }}"
          description: "Choose the resync source with pairvol pair resync --from. pairvol health shows the command."
      - alert: PairvolDataDamaged
        expr: pairvol_pair_trouble{kind=~"unreadable|mismatches"} == 1
        labels: {severity: critical}
        annotations:
          summary: "Pair {{ $labels.pair }} has damaged blocks: {{ $labels.kind }}"
          description: "pairvol status names the blocks and the repair."
      - alert: PairvolCopyStandsStill
        expr: pairvol_pair_state{state="copying"} == 1 and on (instance, pair) delta(pairvol_pair_differing_bytes[10m]) >= 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Pair {{ $labels.pair }} has made no copy progress for ten minutes"
      - alert: PairvolPairUnprotected
        expr: pairvol_pair_protected == 0 and on (instance, pair) pairvol_pair_auto_failover == 1 and on (instance) pairvol_witness_needed == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Pair {{ $labels.pair }} would not survive the loss of a site"
          description: "Run pairvol status for the reason."
      - alert: PairvolNodeCannotTakeOver
        # A cluster that was stopped has no owner, or is healthy.
        expr: pairvol_node_can_take_over == 0 and on (instance, group) pairvol_node_owner == 1 and on (instance) pairvol_health_level > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.node }} could not take over the cluster {{ $labels.group }}"
          description: "Run pairvol status for the reason."
      - alert: PairvolWitnessUnusable
        expr: pairvol_witness_usable == 0 and on (instance) pairvol_witness_needed == 1
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} cannot use the witness"
          description: "Host I/O may stop if the peer is lost. Run pairvol status on this array for the cause."
      - alert: PairvolWitnessEndpointDown
        expr: pairvol_witness_endpoint_up == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Array {{ $labels.instance }} cannot use the witness endpoint {{ $labels.endpoint }}"
      - alert: PairvolWitnessFalseRecord
        expr: pairvol_health_findings{kind="witness_false_record"} > 0
        labels: {severity: critical}
        annotations:
          summary: "The witness has returned a false record to array {{ $labels.instance }} or its peer"
          description: "The witness is faulty, or somebody else has its token. pairvol health shows the commands."
      - alert: PairvolDiskSlow
        expr: pairvol_health_findings{kind=~"disk_slow|disk_stalled"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Array {{ $labels.instance }} or its peer has a disk problem: {{ $labels.kind }}"
          description: "pairvol health names the site and the volumes."
      - alert: PairvolReadsFail
        expr: pairvol_health_findings{kind=~"disk_unreadable|bad_block"} > 0
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} or its peer cannot read a disk: {{ $labels.kind }}"
          description: "pairvol health names the site and the volumes."
      - alert: PairvolLowSpace
        expr: pairvol_health_findings{kind="low_space"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} or its peer is running out of space"
          description: "pairvol health names the site and the file system."
      - alert: PairvolSnapshotInvalid
        expr: pairvol_snapshot_valid{kind="user"} == 0
        labels: {severity: warning}
        annotations:
          summary: "Snapshot {{ $labels.snapshot }} of {{ $labels.scope }} at {{ $labels.instance }} is invalid"
          description: "Its data is lost; the volume is unaffected. pairvol health gives the cause and the command."
      - alert: PairvolBackupAtRisk
        expr: pairvol_health_findings{kind=~"schedule_failed|schedule_overdue|backup_damaged|backup_missing|backup_promoted"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A backup or snapshot schedule of array {{ $labels.instance }} has a problem: {{ $labels.kind }}"
          description: "pairvol health gives the cause, and the age of the newest recovery point."
      - alert: PairvolResyncImageDropped
        expr: pairvol_health_findings{kind="resync_image_dropped"} > 0
        labels: {severity: critical}
        annotations:
          summary: "Array {{ $labels.instance }} or its peer has no consistent copy during a resync"
          description: "Keep the source site running until the pair is in sync. pairvol health gives the cause."
      - alert: PairvolCertificateExpiring
        expr: pairvol_health_findings{kind="certificate"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A certificate of array {{ $labels.instance }}, its peer or the witness expires within 30 days"
          description: "pairvol health names the certificate and the command that renews it."
