apiVersion: v2
name: ppswitch
description: A clustered mail relay
type: application
version: 0.7.0
appVersion: 0.7.0
# StatefulSets have persistentVolumeClaimRetentionPolicy from this version on.
kubeVersion: ">=1.27.0-0"
