# Alerts for Prometheus. docs/guides/monitoring.md explains how to install them, and how to point `runbook_url` at a web server.
# docs/runbook.md says what each one means and what to do.
#
# A counter appears with its first event, so that increase is not seen. `x unless max_over_time(x[10m] offset 15m)` finds such new
# counters. It looks at ten minutes instead of one moment, so that a failed scrape does not make an old counter look new.
groups:
  - name: ppswitch-nodes
    rules:
      - record: ppsw:node_up
        # `up` of those targets that are nodes, whatever their job is called. A node that is down has no metrics, so the last line
        # remembers it from this rule's own result. A day bridges an outage of Prometheus.
        expr: |
          up{ppswitch="node"} or up{job="ppswd"}
            or (up and on (job, instance) ppsw_process_start_time_seconds)
            or (up == 0 and on (job, instance) last_over_time(ppsw:node_up[1d]))
      - record: ppsw:mail_flow_level
        # The verdict of `ppswctl status`. A node that is cut off judges for itself, which counts only if no leader has a majority.
        expr: max(ppsw_leader_flow_level >= 0) or max(ppsw_mail_flow_level >= 0)
      - alert: PpswNodeDown
        expr: ppsw:node_up == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "Others deliver its queue. It can stay so for a while; a second one must not."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswnodedown
      - alert: PpswMajorityLost
        # The second line: Prometheus has no node to ask, so no other alert can fire.
        expr: |
          (count(ppsw:node_up == 1) or vector(0)) <= scalar(count(ppsw:node_up)) / 2
            or 0 * sum(absent(ppsw:node_up))
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: "only {{ $value }} nodes answer: not a majority"
          description: "Partitions with two voters down take and deliver nothing; their mail is safe and waits."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswmajoritylost
      - alert: PpswGroupWithoutLeader
        # Seen from all nodes: none says that it leads, or none knows a leader with a majority. Group 0 is the control group. A node has
        # the series of a group only while it carries a replica, so a group that was removed is silent.
        expr: sum by (group) (ppsw_raft_leading) == 0 or min by (group) (ppsw_raft_leaderless) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "nobody leads group {{ $labels.group }}"
          description: "Partition {{ $labels.group }} (0: the control group) takes no mail and delivers none."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswgroupwithoutleader
      - alert: PpswLeadersChange
        # Each voter counts each change once: the largest count is the number of changes.
        expr: max by (group) (increase(ppsw_raft_leader_changes_total[30m])) > 6
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "group {{ $labels.group }} had {{ $value | humanize }} leaders in half an hour"
          description: "Each change stops a queue for two seconds. Slow disks, a network that loses packets, a machine that stalls."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswleaderschange
      - alert: PpswNodeFault
        # A single failure at one destination is reported for up to ten minutes, so those causes must last longer.
        expr: ppsw_node_fault{cause!~"connect|blocked|names"} == 1 or min_over_time(ppsw_node_fault[15m]) == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: >-
            {{ $labels.instance }}
            {{- if eq $labels.cause "connect" }} cannot connect to mail servers that other nodes reach
            {{- else if eq $labels.cause "blocked" }} is blocked by mail servers that accept other nodes
            {{- else if eq $labels.cause "names" }} has a resolver that denies names which other nodes find
            {{- else if eq $labels.cause "resolver" }} has a resolver that does not work
            {{- else if eq $labels.cause "scanner" }} cannot use a scanner that other nodes can use
            {{- else if eq $labels.cause "disk" }} has a disk that hangs
            {{- else if eq $labels.cause "links" }} cannot exchange large packets with its peers
            {{- else }} has a fault ({{ $labels.cause }}){{ end }}
          description: "`ppswctl status` has the details, and shows whether other nodes do its work."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswnodefault
      - alert: PpswStandingAside
        # The second part finds a fault that comes and goes.
        expr: ppsw_standing_aside == 1 or increase(ppsw_automatic_handovers_total[1h]) > 2.5
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} leaves its work to other nodes because of a fault"
          description: "It has stood aside for five minutes, or three times in an hour."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswstandingaside
      - alert: PpswNotHome
        # Not drained, not standing aside, no witness, up, and leads nothing: its own partition is led elsewhere.
        expr: ppsw_led_partitions == 0 unless on (instance) (ppsw_drained == 1 or ppsw_standing_aside == 1 or ppsw_witness == 1)
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} leads no partition"
          description: "It takes no mail until its partition comes home."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswnothome
      - alert: PpswDrainedLong
        expr: ppsw_drained == 1
        for: 4h
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has been drained for hours"
          description: "Forgotten? As long as it is, no other can be drained without --force."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswdrainedlong
      - alert: PpswNodeAway
        # What a former control leader said last does not count.
        expr: ppsw_away_nodes > 0 and on (instance) ppsw_raft_leading{group="0"} == 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} nodes have been silent for a long time"
          description: "Spare nodes take their votes until they answer again."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswnodeaway
      - alert: PpswNoSpareNode
        # A smaller cluster never has a node to spare. The label of the leader is dropped, so that an election does not restart the wait.
        expr: min(ppsw_survivable_node_losses == 0) and on () count(ppsw:node_up) >= 3
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "the cluster does not survive the loss of a node"
          description: "A voter is down, stores no entries, or cannot reach another one. Do not stop any node."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswnosparenode
      - alert: PpswReplicaLagging
        # Leaders report the lag. Their labels are dropped, so that an election does not restart the wait.
        expr: max by (node) (ppsw_raft_replica_lag_entries) > 1000
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "node {{ $labels.node }} is {{ $value | humanize }} entries behind its leader"
          description: "New mail has one copy fewer than it should."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswreplicalagging
      - alert: PpswRemovalStuck
        expr: ppsw_leaving_nodes > 0 and on (instance) ppsw_raft_leading{group="0"} == 1
        for: 6h
        labels:
          severity: warning
        annotations:
          summary: "the removal of {{ $value }} nodes has not come to its end"
          description: "Something is still on it that nobody else can take."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswremovalstuck
      - alert: PpswControlRefused
        expr: |
          sum by (instance) (
            (ppsw_control_refused_requests_total unless max_over_time(ppsw_control_refused_requests_total[10m] offset 15m))
              or increase(ppsw_control_refused_requests_total[15m])
          ) > 50
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refused {{ $value | humanize }} requests to the control plane"
          description: "A removed node that still runs, a credential of the wrong role or cluster, or somebody who tries."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswcontrolrefused
      - alert: PpswCertificateExpires
        # Infinite if there is no certificate of the kind.
        expr: ppsw_certificate_expiry_timestamp_seconds - time() < 30 * 24 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "a certificate ({{ $labels.kind }}) of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "`ppswctl status` names it. Nodes renew their own; all others are for you to replace."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswcertificateexpires
      - alert: PpswDescriptorsLow
        expr: ppsw_process_open_fds / (ppsw_process_max_fds > 0) > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its file descriptors"
          description: "At the limit, it can neither accept nor open connections."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswdescriptorslow
      - alert: PpswClockWrong
        expr: abs(ppsw_clock_offset_seconds) > 5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "the clock of {{ $labels.instance }} differs from the others by {{ $value | humanizeDuration }}"
          description: "Check its time synchronisation. At more than a minute, the node takes no mail."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswclockwrong
      - alert: PpswLookupsFailing
        # Unlike PpswNodeFault, this also fires if all nodes have the trouble. The reverse zones of clients often fail.
        expr: |
          sum by (instance) (rate(ppsw_dns_questions_total{type!="PTR",result=~"failed|timed_out"}[10m]))
            / sum by (instance) (rate(ppsw_dns_questions_total{type!="PTR"}[10m])) > 0.5
          and sum by (instance) (increase(ppsw_dns_questions_total{type!="PTR",result=~"failed|timed_out"}[10m])) > 20
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the DNS lookups of {{ $labels.instance }} fail"
          description: "Mail that needs these names is deferred."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswlookupsfailing
      - alert: PpswDnsWrong
        # The check is repeated every hour while it finds errors.
        expr: max(ppsw_dns_errors) > 0
        for: 2h
        labels:
          severity: warning
        annotations:
          summary: "the DNS of the cluster's domains has errors"
          description: "Other servers may refuse our mail, or be unable to deliver to us."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswdnswrong
      - alert: PpswBackupOld
        # Also if there has never been one, after a day.
        expr: time() - max(ppsw_backup_timestamp_seconds) > 26 * 3600
        for: 24h
        labels:
          severity: warning
        annotations:
          summary: "the cluster has had no backup for two days"
          description: "DKIM keys, list members and the edits of managers exist only in the cluster."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswbackupold
      - alert: PpswJoinRefused
        expr: increase(ppsw_control_refused_joins_total[15m]) > 0 or (ppsw_control_refused_joins_total unless max_over_time(ppsw_control_refused_joins_total[10m] offset 15m))
        labels:
          severity: warning
        annotations:
          summary: "a join was refused by {{ $labels.instance }}"
          description: "Its token is unknown, revoked or expired."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswjoinrefused

  - name: ppswitch-disks
    rules:
      - alert: PpswCommitSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(ppsw_raft_commit_seconds_bucket[5m]))) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "one commit of a hundred takes {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          description: "Each 250 waits for one. The disks of the voters, or the network between them."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswcommitslow
      - alert: PpswSyncSlow
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(ppsw_log_sync_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "one sync of a hundred takes {{ $value | humanizeDuration }} at {{ $labels.instance }}"
          description: "A disk that needs so long is worn, shared, or has lost its cache's battery."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswsyncslow
      - alert: PpswDiskLow
        # Twice check_spool_space's default: some time before mail is refused.
        expr: ppsw_disk_free_bytes < 2 * 1000 * 1024 * 1024
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize1024 }}B are free at {{ $labels.instance }}"
          description: "Below check_spool_space (1000M) the node gets no connections; mail is answered 452 when a majority is low."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswdisklow
      - alert: PpswInodesLow
        expr: ppsw_disk_free_inodes < 2000
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} files can be made at {{ $labels.instance }}"
          description: "Below check_spool_inodes (1000) the disk counts as low."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswinodeslow
      - alert: PpswLogFull
        expr: increase(ppsw_log_full_waits_total[15m]) > 0 or (ppsw_log_full_waits_total unless max_over_time(ppsw_log_full_waits_total[10m] offset 15m))
        labels:
          severity: critical
        annotations:
          summary: "the log of {{ $labels.instance }} waits for space"
          description: "Its disk is full: this replica stands still until there is space."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswlogfull
      - alert: PpswLogLong
        # Twice the length from which old messages are carried, with the default log_floor.
        expr: ppsw_log_bytes > 2 * clamp_min(2 * ppsw_log_live_bytes, 1024 * 1024 * 1024)
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "the log of {{ $labels.instance }} has {{ $value | humanize1024 }}B"
          description: "It should have been carried: a partition without leader, or a node that lags."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswloglong
      - alert: PpswLogDamaged
        expr: ppsw_log_damaged_total > 0
        labels:
          severity: critical
        annotations:
          summary: "the log of {{ $labels.instance }} is damaged ({{ $labels.how }})"
          description: "The node stops, and rejoins under a new number at its next start, once."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswlogdamaged
      - alert: PpswLogUnrepaired
        expr: ppsw_log_damaged_entries > 0
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} damaged entries that no other node has replaced"
          description: "These messages have one copy fewer than they should."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswlogunrepaired
      - alert: PpswLogEntriesLost
        expr: |
          increase(ppsw_log_lost_entries_total[1h]) > 0
            or (ppsw_log_lost_entries_total unless max_over_time(ppsw_log_lost_entries_total[10m] offset 1h))
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has skipped entries of which no node has an intact copy"
          description: "Accepted mail may be lost."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswlogentrieslost
      - alert: PpswLogsDiverged
        expr: ppsw_kept_logs > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} had committed entries that their leader lacks"
          description: "Other disks have gone back in time. The node has kept the entries, and queues their mail again."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswlogsdiverged
      - alert: PpswLogReadRetries
        expr: increase(ppsw_log_read_retries_total[1h]) > 0 or (ppsw_log_read_retries_total unless max_over_time(ppsw_log_read_retries_total[10m] offset 1h))
        labels:
          severity: warning
        annotations:
          summary: "reads of the log had to be tried again at {{ $labels.instance }}"
          description: "A disk, its path or memory that will fail."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswlogreadretries
      - alert: PpswScrubLate
        # Absent before the first time: then the node has run for so long without it.
        expr: |
          time() - (
            ppsw_log_scrub_completed_timestamp_seconds
              or (ppsw_process_start_time_seconds unless on (instance) ppsw_log_scrub_completed_timestamp_seconds)
          ) > 14 * 24 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "the log of {{ $labels.instance }} was last read through {{ $value | humanizeDuration }} ago"
          description: "It should be read once a week (scrub_period)."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswscrublate

  - name: ppswitch-mail
    rules:
      - alert: PpswMailNotFlowing
        expr: ppsw:mail_flow_level == 2
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "mail is not flowing"
          description: "The first lines of `ppswctl status` say what is affected, and what to do."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswmailnotflowing
      - alert: PpswMailNeedsAttention
        # A drain is a warning too, but somebody has asked for it. PpswDrainedLong fires if it is forgotten.
        expr: |
          ppsw:mail_flow_level >= 1
            unless (ppsw:mail_flow_level == 1 and on () max(ppsw_mail_flow_problems > 0) <= (sum(ppsw_drained) > 0))
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "something about the mail has needed attention for half an hour"
          description: "The first lines of `ppswctl status` say what it is, and what to do."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswmailneedsattention
      - alert: PpswNoMail
        # For a service that always has some; a small one needs a longer time. A node without any mail since its start has no
        # counter: it counts as 0 when it has been up for as long.
        expr: |
          (
            sum(
              (ppsw_messages_accepted_total unless max_over_time(ppsw_messages_accepted_total[10m] offset 30m))
                or rate(ppsw_messages_accepted_total[30m])
            )
              or 0 * count(ppsw:node_up == 1 and ppsw:node_up offset 30m == 1)
          ) == 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: "no node has taken a message for half an hour"
          description: "The nodes answer: is it the balancer, the network, the policy?"
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswnomail
      - alert: PpswDataRefused
        # 451 4.3.0: no majority in time; 452: disks low; or a scanner that defers everything.
        expr: sum by (instance) (rate(ppsw_smtp_commands_total{command=~"DATA|BDAT",class="4xx"}[5m])) > 0.1
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} answers 4xx to messages"
          description: "Clients keep them and try again; other nodes may take them."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswdatarefused
      - alert: PpswFilterSkipped
        # Some messages are too large for a filter on any day.
        expr: |
          sum by (instance, filter) (rate(ppsw_filter_messages_total{result="unchecked"}[10m]))
            / sum by (instance, filter) (rate(ppsw_filter_messages_total[10m])) > 0.5
          and sum by (instance, filter) (increase(ppsw_filter_messages_total{result="unchecked"}[10m])) > 3
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "the filter {{ $labels.filter }} does not check {{ $value | humanizePercentage }} of the mail at {{ $labels.instance }}"
          description: "Its options `unavailable` and `too-large` decide whether that mail passes, waits or is held."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswfilterskipped
      - alert: PpswPolicyServiceFailing
        expr: |
          sum by (instance, server) (rate(ppsw_policy_service_requests_total{result="failed"}[10m]))
            / sum by (instance, server) (rate(ppsw_policy_service_requests_total[10m])) > 0.5
          and sum by (instance, server) (increase(ppsw_policy_service_requests_total{result="failed"}[10m])) > 3
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} gets no answers from the policy service {{ $labels.server }}"
          description: "The default action is used instead."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswpolicyservicefailing
      - alert: PpswDnsListRefuses
        # A refusal is counted once an hour, so the alert waits for the second one.
        expr: |
          increase(ppsw_dns_list_refusals_total[90m]) > 0
            or (ppsw_dns_list_refusals_total unless max_over_time(ppsw_dns_list_refusals_total[10m] offset 90m))
        for: 100m
        labels:
          severity: warning
        annotations:
          summary: "a DNSBL refuses the queries of {{ $labels.instance }}"
          description: "Nobody counts as listed, so more spam gets in."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswdnslistrefuses
      - alert: PpswRatesNotCounted
        expr: rate(ppsw_rates_not_counted_total[5m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not apply rate limits to new senders"
          description: "Its table of rates is full."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswratesnotcounted
      - alert: PpswConnectionsRefused
        # A drained node turns clients away on purpose.
        expr: |
          sum by (instance) (rate(ppsw_smtp_connections_total{result!~"accepted|draining"}[5m]))
            / sum by (instance) (rate(ppsw_smtp_connections_total[5m])) > 0.2
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} turns {{ $value | humanizePercentage }} of its connections away"
          description: "Limits per host or in all, load, or connections without PROXY header: the label `result` tells."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswconnectionsrefused
      - alert: PpswBalancerRefused
        expr: ppsw_refused_balancers > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses the connections of a load balancer"
          description: "`ppswctl status` names the balancer's address, which is probably missing from proxy_from."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswbalancerrefused
      - alert: PpswTlsFailing
        # Port scanners and old clients fail on any day.
        expr: |
          sum by (instance) (rate(ppsw_smtp_tls_handshakes_total{result!="done"}[15m]))
            / sum by (instance) (rate(ppsw_smtp_tls_handshakes_total[15m])) > 0.8
          and sum by (instance) (increase(ppsw_smtp_tls_handshakes_total{result!="done"}[15m])) > 20
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of the TLS handshakes of clients fail at {{ $labels.instance }}"
          description: "Clients may distrust its certificate."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswtlsfailing
      - alert: PpswAcceptErrors
        expr: increase(ppsw_smtp_accept_errors_total[15m]) > 0 or (ppsw_smtp_accept_errors_total unless max_over_time(ppsw_smtp_accept_errors_total[10m] offset 15m))
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} could not accept connections"
          description: "Most likely it has no file descriptors left."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswaccepterrors
      - alert: PpswPasswordChecksFailing
        expr: |
          sum by (instance) (rate(ppsw_dovecot_failures_total[10m])) > 0
            or sum by (instance) (rate(ppsw_logins_total{result="unavailable"}[10m])) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot get passwords checked"
          description: "Users cannot log in, unless another server answers."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswpasswordchecksfailing
      - alert: PpswAuthGuessing
        expr: sum(rate(ppsw_smtp_auth_failures_total[10m])) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanize }} failed authentications a second"
          description: "Somebody guesses passwords, or many people have an old one."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswauthguessing
      - alert: PpswBusySender
        # Of users, a bound for the site to set. Clients and senders may be mailing lists, so they are compared with the day before.
        expr: |
          max by (kind) (ppsw_busiest_sender_recipients{kind="user"}) > 1000
            or max by (kind) (ppsw_busiest_sender_recipients) > 1000
              and max by (kind) (ppsw_busiest_sender_recipients)
                > 5 * avg_over_time((max by (kind) (ppsw_busiest_sender_recipients))[1d:5m] offset 1h)
        labels:
          severity: warning
        annotations:
          summary: "one {{ $labels.kind }} has sent to {{ $value }} recipients in an hour"
          description: "Perhaps a stolen account; `ppswctl top` has its name."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswbusysender
      - alert: PpswQueueLong
        # A bound for the site to set. A million is no danger to the cluster (docs/sizing.md).
        expr: sum(ppsw_queue_messages{state="queued"}) > 20000
        for: 30m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} messages wait"
          description: "A destination that is down, or an account that sends too much."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswqueuelong
      - alert: PpswQueueStalled
        # Age alone says little, because mail for a dead domain waits for days.
        expr: |
          max by (instance) (ppsw_queue_oldest_age_seconds{state="queued"}) > 1800
            and on (instance) increase(ppsw_messages_accepted_total[30m]) > 10
            unless on (instance) increase(ppsw_messages_completed_total[30m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} accepts mail, but none has left its queue for half an hour"
          description: "Its oldest message has waited for {{ $value | humanizeDuration }}."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswqueuestalled
      - alert: PpswMailOld
        # By default, mail for other domains expires after five days, and mail for our own after fourteen.
        expr: max by (instance) (ppsw_queue_oldest_age_seconds{state="queued"}) > 6 * 24 * 3600
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "a message has waited at {{ $labels.instance }} for {{ $value | humanizeDuration }}"
          description: "It will bounce unless its destination is repaired."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswmailold
      - alert: PpswHeldForgotten
        # While a partition changes hands, nobody counts its messages: that must not begin the two days anew.
        # Nodes before 0.4.0 do not tell spam in quarantine from other held mail.
        expr: |
          sum(
            max_over_time(ppsw_queue_awaiting_review[10m])
            or on (instance) max_over_time(ppsw_queue_messages{state="held"}[10m])
          ) > 0
        for: 2d
        labels:
          severity: info
        annotations:
          summary: "{{ $value }} messages have been on hold for days"
          description: "They wait for somebody to decide."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswheldforgotten
      - alert: PpswDeliveriesDeferred
        expr: |
          sum by (instance, transport) (rate(ppsw_delivery_attempts_total{result="deferred"}[15m]))
            / sum by (instance, transport) (rate(ppsw_delivery_attempts_total[15m])) > 0.5
          and sum by (instance, transport) (rate(ppsw_delivery_attempts_total[15m])) > 0.01
          and on (transport) sum by (transport) (rate(ppsw_delivery_attempts_total[15m])) > 0.1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of attempts by {{ $labels.transport }} are deferred at {{ $labels.instance }}"
          description: "lmtp: the mail stores. smtp: DNS, the way to the Internet, or one large destination. none: routing, so tables or DNS."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswdeliveriesdeferred
      - alert: PpswMailBounces
        # Deferrals are left out, because retries would hide the share. One post to a stale list ends before the wait does.
        expr: |
          sum by (instance) (rate(ppsw_delivery_attempts_total{result="failed"}[10m]))
            / sum by (instance) (rate(ppsw_delivery_attempts_total{result!="deferred"}[10m])) > 0.25
          and sum by (instance) (increase(ppsw_delivery_attempts_total{result="failed"}[10m])) > 5
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of the recipients bounce at {{ $labels.instance }}"
          description: "`ppswctl soft-bounce --for 1h` keeps the mail while you look for the reason."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswmailbounces
      - alert: PpswPossibleDuplicates
        expr: increase(ppsw_possible_duplicates_total[1h]) > 0
        labels:
          severity: info
        annotations:
          summary: "{{ $value | humanize }} messages may arrive twice"
          description: "They were in flight when their node failed; {{ $labels.instance }} has taken them over."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswpossibleduplicates
      - alert: PpswOutcomesLost
        expr: increase(ppsw_outcomes_lost_total[1h]) > 0 or (ppsw_outcomes_lost_total unless max_over_time(ppsw_outcomes_lost_total[10m] offset 1h))
        labels:
          severity: warning
        annotations:
          summary: "results of attempts could be recorded nowhere at {{ $labels.instance }}"
          description: "Each of these messages will be delivered again."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswoutcomeslost
      - alert: PpswMailWaitsForLeavers
        expr: increase(ppsw_owner_changed_deferrals_total[6h]) > 0 or (ppsw_owner_changed_deferrals_total unless max_over_time(ppsw_owner_changed_deferrals_total[10m] offset 6h))
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has mail for people whose addresses have passed to others"
          description: "If these people have not really left, restore them before their mail expires."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswmailwaitsforleavers
      - alert: PpswMessageHeldForCrashes
        expr: increase(ppsw_crash_holds_total[1h]) > 0 or (ppsw_crash_holds_total unless max_over_time(ppsw_crash_holds_total[10m] offset 1h))
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has held a message that causes crashes"
          description: "Other mail flows. Do not release it before the cause is repaired."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswmessageheldforcrashes
      - alert: PpswPanics
        expr: increase(ppsw_panics_total[1h]) > 0 or (ppsw_panics_total unless max_over_time(ppsw_panics_total[10m] offset 1h))
        labels:
          severity: warning
        annotations:
          summary: "a bug has ended a {{ $labels.task }} task at {{ $labels.instance }}"
          description: "The node goes on. The client was told to try again, or the message was deferred."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswpanics
      - alert: PpswHistoryIncomplete
        expr: rate(ppsw_history_lost_total[10m]) > 0
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "events are missing in the message history of {{ $labels.instance }}"
          description: "Its data disk is slow, low or failing. Mail flows."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswhistoryincomplete
      - alert: PpswTracesLost
        expr: rate(ppsw_otlp_lost_spans_total[10m]) > 0
        for: 30m
        labels:
          severity: info
        annotations:
          summary: "the collector does not get the traces of {{ $labels.instance }}"
          description: "Mail never waits for the collector."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswtraceslost
      - alert: PpswMailLogIncomplete
        expr: |
          (increase(ppsw_maillog_lost_total[15m]) > 0 or (ppsw_maillog_lost_total unless max_over_time(ppsw_maillog_lost_total[10m] offset 15m)))
            or (increase(ppsw_maillog_errors_total[15m]) > 0 or (ppsw_maillog_errors_total unless max_over_time(ppsw_maillog_errors_total[10m] offset 15m)))
        labels:
          severity: warning
        annotations:
          summary: "lines are missing in the mail log of {{ $labels.instance }}"
          description: "The disk of `log` is full, slow or broken. Mail flows."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswmaillogincomplete

  - name: ppswitch-tables
    rules:
      - alert: PpswPushRefusesMail
        # A change concerns all nodes, and every minute counts.
        expr: max(ppsw_push_grace_remaining_seconds) > 0
        labels:
          severity: critical
        annotations:
          summary: "a recent change refuses mail, which begins to bounce in {{ $value | humanizeDuration }}"
          description: "`ppswctl status` names the change. Undo it to save that mail, or run `ppswctl policy confirm`."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswpushrefusesmail
      - alert: PpswTablesBehind
        # The node knows what is active, and does not run it.
        expr: ppsw_tables_behind == 1
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} does not run the active version of policy and tables"
          description: "`ppswctl tables status` says why; /readyz of the node too. It gets no connections meanwhile."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswtablesbehind
      - alert: PpswTablesDiffer
        # Also if the node has not heard what is active.
        expr: ppsw_tables_generation < scalar(max(ppsw_tables_generation))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} runs older policy and tables than other nodes"
          description: "Is it cut off from the others? `ppswctl status` asked at another node tells."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswtablesdiffer
      - alert: PpswDomainsFailing
        # Managers are told by letter after each failure; this is for when nothing helps.
        expr: ppsw_https_oldest_success_age_seconds > 24 * 3600 and on (instance) ppsw_raft_leading{group="0"} == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: "the aliases of a managed domain could not be fetched for {{ $value | humanizeDuration }}"
          description: "`ppswctl domains list` names it. Its mail goes where it went."
          runbook_url: file:///usr/share/doc/ppswitch/runbook.md#ppswdomainsfailing
