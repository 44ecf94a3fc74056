# Alertmanager for a ppswitch cluster. docs/guides/monitoring.md explains how to install it.
route:
  receiver: tickets
  group_by: [alertname]
  routes:
    - matchers: [severity="critical"]
      receiver: pager

# Add your channels here. They must not depend on this cluster.
receivers:
  - name: pager
  - name: tickets

# The plain alerts fire whatever the verdict says, so one outage can raise several. While the verdict pages, they are not sent.
inhibit_rules:
  - source_matchers: [alertname="PpswMailNotFlowing"]
    target_matchers:
      - alertname=~"PpswMailBounces|PpswDeliveriesDeferred|PpswQueueStalled|PpswDataRefused|PpswNoMail|PpswMailNeedsAttention"
  # These two name the cause, and the verdict would only repeat it.
  - source_matchers: [alertname=~"PpswMajorityLost|PpswPushRefusesMail"]
    target_matchers: [alertname="PpswMailNotFlowing"]
