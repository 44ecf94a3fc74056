{{- if and .Values.policy .Values.policyConfigMap }}
{{- fail "expected either policy or policyConfigMap, found both; remove one" }}
{{- end -}}
# The nodes. The balancer and the DNS records for outgoing mail need fixed addresses. So the pods use the network of their
# machines, and their local volumes keep them there.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ppsw
  namespace: {{ .Release.Namespace }}
  labels:
    app.kubernetes.io/name: ppswitch
{{- /* Kubernetes forbids changes to serviceName, podManagementPolicy, selector and volumeClaimTemplates, even to their labels. */}}
spec:
  serviceName: ppsw
  # Before you lower this, run `ppswctl node remove` for one node after the other. Kubernetes stops all surplus pods at once.
  replicas: {{ int .Values.replicas }}
  # No node is ready without a majority. After a stop of all nodes, OrderedReady would wait for ever for the first one.
  podManagementPolicy: Parallel
  # Updates still replace one pod at a time. The next one follows when the new node has caught up and leads its partition.
  updateStrategy:
    type: RollingUpdate
  minReadySeconds: 30
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: ppswitch
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ppswitch
        {{- with omit (default dict .Values.podLabels) "app.kubernetes.io/name" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        {{- $scraping := dict "prometheus.io/scrape" "true" "prometheus.io/port" "2580" "prometheus.io/path" "/metrics" }}
        {{- omit (default dict .Values.podAnnotations) "checksum/settings" | mergeOverwrite $scraping | toYaml | nindent 8 }}
        # This changes with the settings, so that an update replaces the pods.
        checksum/settings: {{ pick .Values "settings" "nodeSettings" "proxyFrom" "logMaxBytes" "logStdout" "policy" | toJson | sha256sum | quote }}
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # The nodes do not use the API of Kubernetes.
      automountServiceAccountToken: false
      enableServiceLinks: false
      # This covers the drain (DRAIN_TIMEOUT), 30 s for the commands around it, and the stop after SIGTERM.
      terminationGracePeriodSeconds: {{ add (int .Values.drainSeconds) 60 }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- $affinity := default dict .Values.affinity }}
      {{- $apart := default dict $affinity.podAntiAffinity }}
      affinity:
        {{- with omit $affinity "podAntiAffinity" }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        podAntiAffinity:
          {{- with omit $apart "requiredDuringSchedulingIgnoredDuringExecution" }}
          {{- toYaml . | nindent 10 }}
          {{- end }}
          # Two pods on one machine would be two replicas on one disk.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: ppswitch
            {{- with $apart.requiredDuringSchedulingIgnoredDuringExecution }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 2525
        runAsGroup: 2525
        fsGroup: 2525
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      {{- if and .Values.extraContainers (include "ppswitch.hasSidecars" .) }}
      # These sidecars start before the node, and stop after it.
      initContainers:
        {{- range .Values.extraContainers }}
        {{- merge (dict "restartPolicy" "Always") . | list | toYaml | nindent 8 }}
        {{- end }}
      {{- end }}
      containers:
        - name: ppswd
          {{- if .Values.image.digest }}
          image: {{ .Values.image.repository }}@{{ .Values.image.digest }}
          {{- else }}
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          {{- end }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          envFrom:
            - configMapRef:
                name: ppsw
            - configMapRef:
                name: ppsw-peers
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: PPSW_NAME
              value: $(POD_NAME).{{ .Values.domain }}
            - name: PPSW_ADDRESS
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            - name: PPSW_SETTINGS
              value: /etc/ppswd/settings/$(POD_NAME).toml /etc/ppswd/settings/ppswd.toml
            # The founder writes the first credentials here.
            - name: PPSW_CREDENTIALS
              value: /var/lib/ppswd/credentials
            - name: PPSW_TOKEN_FILE
              value: /run/ppswd/token/token
            # Even an expired token shows that a cluster exists.
            - name: PPSW_FOUND_UNLESS
              value: /run/ppswd/token/token
            # ppswd-drain reads these two. If it finds no credential, it uses the certificate of the node.
            - name: PPSWD_CONFIG
              value: /var/lib/ppswd/ppswd.toml
            - name: CREDENTIALS
              value: /run/ppswd/admin
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - { name: smtp, containerPort: 3525 }
            - { name: submission, containerPort: 3587 }
            - { name: submissions, containerPort: 3465 }
            - { name: control, containerPort: 2590 }
            - { name: http, containerPort: 2580 }
            - { name: agent, containerPort: 2570 }
          # A node answers even without a majority, once it has read its log. A new one first waits up to 8 minutes for a token.
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 5
            failureThreshold: 120
          # Only a process that does not answer at all is restarted. A restart cures nothing that /readyz reports.
          livenessProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: http }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          lifecycle:
            preStop:
              exec:
                # The next start ends this drain.
                command: [/usr/lib/ppswitch/ppswd-drain, stop]
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/ppswd }
            - { name: settings, mountPath: /etc/ppswd/settings, readOnly: true }
            - { name: certificates, mountPath: /etc/ppswd/certs, readOnly: true }
            - { name: token, mountPath: /run/ppswd/token, readOnly: true }
            {{- if or .Values.policy .Values.policyConfigMap }}
            - { name: initial-policy, mountPath: /etc/ppswd/config, readOnly: true }
            {{- end }}
            {{- if .Values.adminSecret }}
            - { name: admin, mountPath: /run/ppswd/admin, readOnly: true }
            {{- end }}
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- if and .Values.extraContainers (not (include "ppswitch.hasSidecars" .)) }}
        {{- toYaml .Values.extraContainers | nindent 8 }}
        {{- end }}
      volumes:
        - name: settings
          configMap:
            name: ppsw-settings
        # NAME.pem and NAME.key of the personalities.
        - name: certificates
          {{- if .Values.tlsSecrets }}
          projected:
            defaultMode: 0440
            sources:
              - secret: { name: ppsw-certificates, optional: true }
              {{- range $name, $secret := .Values.tlsSecrets }}
              - secret:
                  name: {{ quote $secret }}
                  # The node must be able to start before the certificate is issued.
                  optional: true
                  items:
                    - { key: tls.crt, path: {{ $name }}.pem }
                    - { key: tls.key, path: {{ $name }}.key }
              {{- end }}
          {{- else }}
          secret:
            secretName: ppsw-certificates
            optional: true
            defaultMode: 0440
          {{- end }}
        - name: token
          secret:
            secretName: ppsw-token
            optional: true
            defaultMode: 0440
        {{- with .Values.policy }}
        - name: initial-policy
          configMap:
            name: ppsw-initial-policy
            # During an update, the old pods may still name a file that has been removed.
            optional: true
            items:
              {{- range $path, $_ := . }}
              - { key: {{ include "ppswitch.policyKey" $path }}, path: {{ quote $path }} }
              {{- end }}
        {{- end }}
        {{- with .Values.policyConfigMap }}
        - name: initial-policy
          configMap:
            {{- toYaml . | nindent 12 }}
        {{- end }}
        {{- with .Values.adminSecret }}
        # Do not create this Secret. It exists only in clusters from 0.4, which need it until their upgrade is complete.
        - name: admin
          secret:
            secretName: {{ . }}
            optional: true
            defaultMode: 0440
        {{- end }}
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: ppswitch
      spec:
        accessModes: [ReadWriteOnce]
        # Use local volumes. Every `250` would wait for a network disk, and the pod could move to another address.
        storageClassName: {{ quote .Values.storage.className }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
