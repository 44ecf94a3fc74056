{{/* The key of a policy file in the ConfigMap, which allows few characters. The checksum keeps similar paths apart. */}}
{{- define "ppswitch.policyKey" -}}
{{ regexReplaceAll "[^A-Za-z0-9.-]" . "_" | trunc 200 }}-{{ sha256sum . | trunc 8 }}
{{- end }}

{{/* Not empty if Kubernetes has sidecars. An earlier version would wait for ever for such a container to end. */}}
{{- define "ppswitch.hasSidecars" -}}
{{ if semverCompare ">=1.29.0-0" .Capabilities.KubeVersion.Version }}yes{{ end }}
{{- end }}
