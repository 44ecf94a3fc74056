{{- if .Values.includeNamespace }}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ .Release.Namespace }}
  labels:
    # The level `baseline` forbids the network of the machine, which the nodes need. They have no other privilege.
    pod-security.kubernetes.io/enforce: privileged
    pod-security.kubernetes.io/warn: baseline
{{- end }}
