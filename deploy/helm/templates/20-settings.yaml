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
  # Any node that answers. Images up to 0.6.0 know only this name, and ignore the ConfigMap ppsw-peers.
  PPSW_PEER: ppsw.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:2590
  {{- if .Values.found }}
  # This node founds a cluster if all others have said that there is none.
  PPSW_FOUND: ppsw-0.{{ .Values.domain }}
  {{- end }}
  {{- /* Helm would print a large number with an exponent. */}}
  PPSW_LOG_MAX_BYTES: {{ kindIs "string" .Values.logMaxBytes | ternary .Values.logMaxBytes (int64 .Values.logMaxBytes) | quote }}
  {{- with .Values.logStdout }}
  PPSW_LOG_STDOUT: {{ . }}
  {{- end }}
  DRAIN_TIMEOUT: {{ int .Values.drainSeconds }}s
---
# One name for each replica. The list is not in the StatefulSet, so that adding a node does not restart the others.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ppsw-peers
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: ppswitch
data:
  PPSW_PEERS: >-
    {{- range until (int .Values.replicas) }}
    ppsw-{{ . }}.ppsw.{{ $.Release.Namespace }}.svc.{{ $.Values.clusterDomain }}
    {{- end }}
{{- with .Values.policy }}
---
# The policy until the first push. A pod reads it when it starts.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ppsw-initial-policy
  namespace: {{ $.Release.Namespace }}
  labels:
    app.kubernetes.io/name: ppswitch
data:
  {{- range $path, $text := . }}
  {{ include "ppswitch.policyKey" $path }}: {{ quote $text }}
  {{- end }}
{{- end }}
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
# This gives the pods their names in the DNS. Mail does not come this way, because the balancer must see each node for its weight,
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
  # No node is ready without a policy and a majority, and the nodes must find each other meanwhile.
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
