# Generated from deploy/helm by scripts/generate-manifests. See docs/operations/kubernetes.md.
apiVersion: v1
kind: Namespace
metadata:
  name: cinnabar
  labels:
    # Edges keep their socket and data in hostPath volumes.
    pod-security.kubernetes.io/enforce: privileged
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: cinnabar-control
value: 1000000
description: Control nodes get room before ordinary pods, and are evicted after them.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cinnabar-control
  namespace: "cinnabar"
spec:
  # Quorum requires two of the three nodes.
  maxUnavailable: 1
  selector:
    matchLabels:
      app: cinnabar-control
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cinnabar-control
  namespace: "cinnabar"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-control
  namespace: "cinnabar"
data:
  control.toml: |
    [node]
    name = "@POD@"
    data_dir = "/var/lib/cinnabar/control"
    [listen]
    grpc = "0.0.0.0:7400"
    advertise = "@POD@.cinnabar-control.cinnabar.svc:7400"
    # Used by the probes. This port is unauthenticated, so network-policy.yaml blocks other namespaces.
    health = "0.0.0.0:7401"
    [join]
    token_file = "/var/lib/cinnabar/join.token"
    endpoints = [
      "cinnabar-control-0.cinnabar-control.cinnabar.svc:7400",
      "cinnabar-control-1.cinnabar-control.cinnabar.svc:7400",
      "cinnabar-control-2.cinnabar-control.cinnabar.svc:7400",
    ]
    [snapshots]
    folder = "/var/backups/cinnabar"
    every = "1h"
    keep = 48
    [[keeper]]
    name = "secret"
    kind = "file"
    path = "/keeper/key"
  # This is separate because pods of the previous release, which reject it, can restart during an upgrade.
  key-source.toml: |
    [[key_source]]
    issuer = "kubernetes"
    url = "https://kubernetes.default.svc/openid/v1/jwks"
    token_file = "/api/token"
    ca_file = "/api/ca.crt"
---
apiVersion: v1
kind: Service
metadata:
  name: cinnabar-control
  namespace: "cinnabar"
spec:
  clusterIP: None
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app: cinnabar-control
  ports:
    - name: grpc
      port: 7400
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cinnabar-control
  namespace: "cinnabar"
  labels:
    app: cinnabar-control
spec:
  serviceName: cinnabar-control
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app: cinnabar-control
  template:
    metadata:
      labels:
        app: cinnabar-control
      annotations:
        checksum/config: "facac7f0666a008aca0bf22b50dfa8f9f5e2c45f56c48add767ce268c02d9ca0"
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 30
      priorityClassName: cinnabar-control
      serviceAccountName: cinnabar-control
      securityContext:
        runAsNonRoot: true
        runAsUser: 7400
        runAsGroup: 7400
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app: cinnabar-control
      initContainers:
        # Writes the configuration, then waits until this node has bootstrapped a cluster or has a join token.
        - name: wait
          image: "cinnabar:0.2.0"
          imagePullPolicy: IfNotPresent
          command:
            - sh
            - -c
            - |
              trap exit TERM
              sed "s/@POD@/$HOSTNAME/" /config/control.toml /config/key-source.toml >/var/lib/cinnabar/control.toml
              # With fsGroup, the kubelet makes a restored or moved volume group-accessible. The node rejects such key files.
              find /var/lib/cinnabar/ -mindepth 1 -name lost+found -prune -o ! -type l -perm /077 -exec chmod go= {} +
              # The key `hold` in the ConfigMap keeps a node stopped, so that its volumes can be read.
              until [ -e /var/lib/cinnabar/start ] && [ ! -e /config/hold ]; do sleep 2; done
          env: &environment
            # Keep the operator token in memory, so that a stolen volume does not expose it.
            - name: CINNABAR_CONFIG
              value: /operator/contexts.toml
          resources: &requests
            requests:
              cpu: 250m
              memory: 512Mi
          securityContext: &locked
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts: &mounts
            - name: data
              mountPath: /var/lib/cinnabar
            - name: archives
              mountPath: /var/backups/cinnabar
            - name: operator
              mountPath: /operator
            - name: keeper
              mountPath: /keeper
            - name: config
              mountPath: /config
            - name: api
              mountPath: /api
      containers:
        - name: control
          image: "cinnabar:0.2.0"
          imagePullPolicy: IfNotPresent
          args: [control, --config, /var/lib/cinnabar/control.toml]
          env: *environment
          resources: *requests
          securityContext: *locked
          ports:
            - name: grpc
              containerPort: 7400
            - name: health
              containerPort: 7401
          livenessProbe:
            httpGet:
              path: /livez
              port: health
            timeoutSeconds: 10
            # A node reads its whole log at startup, which can be slow.
            failureThreshold: 30
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            timeoutSeconds: 10
          volumeMounts: *mounts
      volumes:
        - name: operator
          emptyDir:
            medium: Memory
            sizeLimit: 1Mi
        - name: keeper
          secret:
            secretName: cinnabar-control-keeper
            defaultMode: 0440
        - name: config
          configMap:
            name: cinnabar-control
        - name: api
          projected:
            sources:
              - serviceAccountToken:
                  path: token
              - configMap:
                  name: kube-root-ca.crt
              - downwardAPI:
                  items:
                    - path: namespace
                      fieldRef:
                        fieldPath: metadata.namespace
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
    # The leader writes backups here. Set a storageClassName in a different failure domain from `data`.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: archives
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
