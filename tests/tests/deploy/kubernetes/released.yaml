# The manifests of release 0.4.0, without their comments. The present ones must apply on top of them.
---
apiVersion: v1
kind: Namespace
metadata:
  name: mail
  labels:
    pod-security.kubernetes.io/enforce: privileged
    pod-security.kubernetes.io/warn: baseline
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: ppsw
  namespace: mail
  labels:
    app.kubernetes.io/name: ppswitch
data:
  PPSW_PROXY_FROM: 192.0.2.101/32 192.0.2.102/32
  PPSW_PEER: ppsw.mail.svc.cluster.local:2590
  PPSW_FOUND: ppsw-0.mail.example.org
  DRAIN_TIMEOUT: 120s
---
apiVersion: v1
kind: Service
metadata:
  name: ppsw
  namespace: mail
  labels:
    app.kubernetes.io/name: ppswitch
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: ppswitch
  ports:
    - { name: control, port: 2590 }
    - { name: http, port: 2580 }
---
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
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ppsw
  namespace: mail
  labels:
    app.kubernetes.io/name: ppswitch
spec:
  serviceName: ppsw
  replicas: 3
  podManagementPolicy: Parallel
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
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "2580"
        prometheus.io/path: /metrics
    spec:
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 180
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: ppswitch
      securityContext:
        runAsNonRoot: true
        runAsUser: 2525
        runAsGroup: 2525
        fsGroup: 2525
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: ppswd
          image: ppswitch
          imagePullPolicy: IfNotPresent
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          envFrom:
            - configMapRef:
                name: ppsw
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: PPSW_NAME
              value: $(POD_NAME).mail.example.org
            - name: PPSW_ADDRESS
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            - name: PPSW_CREDENTIALS
              value: /var/lib/ppswd/credentials
            - name: PPSW_TOKEN_FILE
              value: /run/ppswd/token/token
            - name: PPSWD_CONFIG
              value: /var/lib/ppswd/ppswd.toml
            - name: CREDENTIALS
              value: /run/ppswd/admin
          ports:
            - { name: smtp, containerPort: 3525 }
            - { name: submission, containerPort: 3587 }
            - { name: submissions, containerPort: 3465 }
            - { name: control, containerPort: 2590 }
            - { name: http, containerPort: 2580 }
            - { name: agent, containerPort: 2570 }
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 5
            failureThreshold: 120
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
                command: [/usr/lib/ppswitch/ppswd-drain, stop]
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            limits:
              memory: 4Gi
          volumeMounts:
            - { name: data, mountPath: /var/lib/ppswd }
            - { name: log, mountPath: /var/log/ppswd }
            - { name: tmp, mountPath: /tmp }
            - { name: certificates, mountPath: /etc/ppswd/certs, readOnly: true }
            - { name: admin, mountPath: /run/ppswd/admin, readOnly: true }
            - { name: token, mountPath: /run/ppswd/token, readOnly: true }
      volumes:
        - name: log
          emptyDir:
            sizeLimit: 4Gi
        - name: tmp
          emptyDir: {}
        - name: certificates
          secret:
            secretName: ppsw-certificates
            optional: true
            defaultMode: 0440
        - name: admin
          secret:
            secretName: ppsw-admin
            optional: true
            defaultMode: 0440
        - name: token
          secret:
            secretName: ppsw-token
            optional: true
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
        labels:
          app.kubernetes.io/name: ppswitch
      spec:
        accessModes: [ReadWriteOnce]
        storageClassName: local
        resources:
          requests:
            storage: 50Gi
