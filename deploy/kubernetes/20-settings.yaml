# What ppswd-entry reads (../container/ppswd-entry).
apiVersion: v1
kind: ConfigMap
metadata:
  name: ppsw
  namespace: mail
  labels:
    app.kubernetes.io/name: ppswitch
data:
  # Machines of HAProxy (../haproxy), which connects to the addresses of the Kubernetes nodes.
  PPSW_PROXY_FROM: 192.0.2.101/32 192.0.2.102/32
  # Any node that answers.
  PPSW_PEER: ppsw.mail.svc.cluster.local:2590
  # For the first start only. Delete the line as soon as ppsw-0 runs: should its volume be lost one day, it has to join the
  # cluster that is there, not found another.
  PPSW_FOUND: ppsw-0.mail.example.org
  DRAIN_TIMEOUT: 120s
---
# Names of the pods (ppsw-0.ppsw.mail.svc), and of all together (ppsw.mail.svc). Mail does not come this way: HAProxy has
# to see each node, for its weights, and to say the client's address.
apiVersion: v1
kind: Service
metadata:
  name: ppsw
  namespace: mail
  labels:
    app.kubernetes.io/name: ppswitch
spec:
  clusterIP: None
  # No node is ready before the first policy is pushed, and the others must be able to join meanwhile.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: ppswitch
  ports:
    - { name: control, port: 2590 }
    - { name: http, port: 2580 }
---
# One node of three at a time, also when machines are emptied: two are the majority of every partition.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ppsw
  namespace: mail
  labels:
    app.kubernetes.io/name: ppswitch
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: ppswitch
