# The values of the chart, with their defaults. The guide is docs/guides/kubernetes.md.

image:
  # There is no public image. Build one, and push it to your registry.
  repository: ppswitch
  # Defaults to the version of the chart.
  tag: ""
  # A digest such as sha256:0123…, which takes the place of the tag.
  digest: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with the login at the registry.
  pullSecrets: []

# Number of nodes. Each needs a machine and a volume of its own. Run `ppswctl node remove` before you lower this.
replicas: 3

# The nodes are called ppsw-0.DOMAIN, ppsw-1.DOMAIN and so on, in SMTP greetings and logs.
domain: mail.example.org

# Whether ppsw-0 may found a cluster. It does so only if its volume is empty, there is no Secret ppsw-token, and all other pods have
# said that they have no cluster.
found: true

# Networks of the load balancers, which connect to ports 3525, 3587 and 3465 of the machines and send a PROXY header.
proxyFrom: [192.0.2.101/32, 192.0.2.102/32]

# The text of ppswd.toml for all nodes. It may use ${PPSW_NAME} and ${PPSW_ADDRESS}.
settings: ""

# Settings of single pods, which take precedence. For example: {ppsw-0: 'site = "north"'}
nodeSettings: {}

# The files of a policy directory, by their paths. The nodes ignore them once a policy has been pushed to the cluster.
# For example: {policy.kdl: "…", tables/domainlist: "example.org"}
policy: {}

# Your own ConfigMap with such files, instead of `policy`. A key cannot contain a slash, so with subdirectories, list all files as items.
# For example: {name: mail-policy, items: [{key: policy.kdl, path: policy.kdl}, {key: domainlist, path: tables/domainlist}]}
policyConfigMap: {}

# Secrets with tls.crt and tls.key, as cert-manager writes them, by the name of the personality. Nodes load renewals by themselves.
# For example: {mx.example.org: mx-tls}
tlsSecrets: {}

# The volume of each node, for its queue and its logs. Kubernetes does not allow changes to these two after the installation.
storage:
  className: local
  size: 50Gi

# Limit for the logs of each node, as in ppswd.toml. The oldest are deleted first. 0 turns rotation off.
logMaxBytes: 10G

# With `text` or `json`, the mail log also goes to standard output, where `kubectl logs` and log collectors find it.
logStdout: ""

# Time that a stopping node has to hand over its work.
drainSeconds: 120

# A Secret with an operator's credential, for drains. Only an upgrade from the manifests of 0.4 needs it.
adminSecret: ""

# There is no limit for the processor, because a throttled node misses elections.
resources:
  requests:
    cpu: "1"
    memory: 1Gi
  limits:
    memory: 4Gi

nodeSelector: {}
tolerations: []
priorityClassName: ""

# These are added to the chart's own annotations, label and rule of one pod per machine.
podAnnotations: {}
podLabels: {}
affinity: {}

# Further containers in each pod, such as rspamd. They share the machine's network, so let them listen only on 127.0.0.1.
#
# From Kubernetes 1.29 on, they are sidecars: the node starts after their startupProbe has succeeded, and they stop after the node has
# drained. So that probe must not need the node. Earlier versions start and stop all containers at once, and only a preStop hook that
# sleeps can keep a filter running during the drain. `helm template` must be told the version with --kube-version.
#
#   extraContainers:
#     - name: rspamd
#       image: registry.example.org/rspamd
#       # Name the user that the image expects. Otherwise it runs as 2525, like the node.
#       securityContext: {runAsUser: 11333, runAsGroup: 11333}
#       startupProbe:
#         tcpSocket: {host: 127.0.0.1, port: 11333}
#         periodSeconds: 2
#         failureThreshold: 150
extraContainers: []

# Further variables and volumes, such as a Secret for `oidc_secret_file`, in the syntax of Kubernetes.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The DNS domain of the Kubernetes cluster.
clusterDomain: cluster.local

# Whether to include the namespace. This is for `helm template`, because `helm install` needs the namespace beforehand.
includeNamespace: false
