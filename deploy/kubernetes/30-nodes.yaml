# The nodes. How to begin:
#
#   kubectl apply -f deploy/kubernetes/                       ppsw-0 founds the cluster; the others wait for a token
#   kubectl -n mail cp ppsw-0:/var/lib/ppswd/credentials/admin ./admin   keep it, and remove it from the pod:
#   kubectl -n mail exec ppsw-0 -- rm -r /var/lib/ppswd/credentials
#   kubectl -n mail create secret generic ppsw-admin --from-file=./admin
#   kubectl -n mail create secret generic ppsw-token --from-literal=token="$(ppswctl … token create)"
#                                                             the others join, a minute or two later
#   ppswctl … tables push POLICY --reason "first version"     no pod is ready before this
#   and delete PPSW_FOUND in 20-settings.yaml
#
# The address of a pod changes with each start. A node tells the others its new one, but of a cluster that starts as a whole
# nobody would find anybody. So the pods use the network of their machines, and stay on them: their volumes are local, which is
# also what a log that syncs wants. A machine that is gone for good is a node that is removed (`ppswctl node remove`), and its
# volume claim deleted; the pod comes back elsewhere and joins under a new number, if there is a token.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ppsw
  namespace: mail
  labels:
    app.kubernetes.io/name: ppswitch
spec:
  serviceName: ppsw
  # Fewer: first `ppswctl node remove`, one after the other. Kubernetes would stop all that are too many at once.
  replicas: 3
  # All at once. No node is ready without a majority, so after a stop of all of them OrderedReady would wait for ever for the first
  # one to be ready before it starts the second; and while one is lost, it would not start those behind it again.
  # This field cannot be changed in a StatefulSet that is there: kubectl -n mail delete statefulset ppsw --cascade=orphan leaves
  # the pods running, and kubectl apply takes them over.
  podManagementPolicy: Parallel
  # Updates still go one after the other, and on when the new pod is ready: has caught up, leads its partition, is not drained.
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
      # Nothing of Kubernetes is asked.
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The drain (DRAIN_TIMEOUT), 30 s for the questions around it, and what SIGTERM needs.
      terminationGracePeriodSeconds: 180
      affinity:
        podAntiAffinity:
          # Two on one machine would be two replicas on one disk.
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
            # Written by the founder, below its volume.
            - name: PPSW_CREDENTIALS
              value: /var/lib/ppswd/credentials
            - name: PPSW_TOKEN_FILE
              value: /run/ppswd/token/token
            # What ppswd-drain uses.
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
          # Answers without a majority, too. It reads its log first, and fetches what it lacks of tables; a new node waits for a
          # token for up to 8 min (PPSW_JOIN_LIMIT).
          startupProbe:
            httpGet: { path: /livez, port: http }
            periodSeconds: 5
            failureThreshold: 120
          # Only a process that does not answer at all is started again: what /readyz complains of is not cured by that.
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
                # Its undrain is in ppswd-entry.
                command: [/usr/lib/ppswitch/ppswd-drain, stop]
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
            # No limit of the processor: a node that is throttled misses elections.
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
        # NAME.pem and NAME.key of the personalities.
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
        # Local volumes (no provisioner, WaitForFirstConsumer). A network disk would make each 250 wait for it, and Kubernetes
        # would move the pod, and with it the node's address.
        storageClassName: local
        resources:
          requests:
            storage: 50Gi
