# The variables of the image.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ppsw
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: ppswitch
data:
  # The load balancers, which connect to the addresses of the machines.
  PPSW_PROXY_FROM: {{ join " " .Values.proxyFrom | quote }}
  # Any node that answers.
  PPSW_PEER: ppsw.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:2590
  {{- if .Values.found }}
  # Delete this line after the first start. If ppsw-0 ever loses its volume, it must join the cluster instead of founding another.
  PPSW_FOUND: ppsw-0.{{ .Values.domain }}
  {{- end }}
  {{- /* Helm would print a large number with an exponent. */}}
  PPSW_LOG_MAX_BYTES: {{ kindIs "string" .Values.logMaxBytes | ternary .Values.logMaxBytes (int64 .Values.logMaxBytes) | quote }}
  DRAIN_TIMEOUT: {{ int .Values.drainSeconds }}s
---
# The settings of all nodes are in ppswd.toml. Those in ppsw-0.toml and so on take precedence. A pod reads them when it starts.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ppsw-settings
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: ppswitch
data:
  ppswd.toml: {{ quote .Values.settings }}
  {{- range $pod, $settings := .Values.nodeSettings }}
  {{ $pod }}.toml: {{ quote $settings }}
  {{- end }}
---
# New nodes find the cluster by this name. Mail does not come this way, because the balancer must see each node for its weight,
# and pass on the client's address.
apiVersion: v1
kind: Service
metadata:
  name: ppsw
  namespace: {{ .Release.Namespace }}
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
# Only one node may be away when machines are drained, because every partition needs two of its three replicas.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ppsw
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: ppswitch
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: ppswitch
