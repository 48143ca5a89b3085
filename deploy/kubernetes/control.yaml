# Generated from deploy/helm by scripts/generate/manifests. See docs/operations/kubernetes.md.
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
  checksum: "30336ee6e3f849886df999466fd55b608c173a7ccee85ac96494250f1637d2e2"
  control.toml: |
    [node]
    name = "@POD@"
    data_dir = "/var/lib/cinnabar/control"
    [listen]
    grpc = "[::]:7400"
    advertise = "@POD@.cinnabar-control.cinnabar.svc:7400"
    # Used by the probes. This port is unauthenticated, so network-policy.yaml blocks other namespaces.
    health = "[::]:7401"
    [join]
    token_file = "/var/lib/cinnabar/join.token"
    endpoints = [
      "cinnabar-control-0.cinnabar-control.cinnabar.svc:7400",
      "cinnabar-control-1.cinnabar-control.cinnabar.svc:7400",
      "cinnabar-control-2.cinnabar-control.cinnabar.svc:7400"
    ]
    # [backups] under its former name. A pod of 0.4.0 that restarts during the upgrade reads this file too.
    [snapshots]
    folder = "/var/backups/cinnabar"
    every = "1h"
    keep = 48
    [[keeper]]
    kind = "file"
    name = "secret"
    path = "/keeper/key"
  # These two are separate because pods of an earlier release, which reject them, can restart during an upgrade.
  audiences.toml: |
    [audiences]
    name = ""
  key-source.toml: |
    [[key_source]]
    issuer = "kubernetes"
    url = "https://kubernetes.default.svc/openid/v1/jwks"
    token_file = "/api/token"
    ca_file = "/api/ca.crt"
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: cinnabar-control:cinnabar
# The leader copies labels from each edge's Node, and removes an edge once Kubernetes confirms that its Node was deleted.
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get, list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: cinnabar-control:cinnabar
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "cinnabar-control:cinnabar"}
subjects:
  - {kind: ServiceAccount, name: cinnabar-control, namespace: "cinnabar"}
---
apiVersion: v1
kind: Service
metadata:
  name: cinnabar-control
  namespace: "cinnabar"
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  # Nodes must find each other before they are ready.
  publishNotReadyAddresses: true
  selector:
    app: cinnabar-control
  ports:
    - name: grpc
      port: 7400
      # A service mesh would otherwise take the name for plain HTTP/2.
      appProtocol: tls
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
        checksum/config: 30336ee6e3f849886df999466fd55b608c173a7ccee85ac96494250f1637d2e2
    spec:
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
          - labelSelector:
              matchLabels:
                app: cinnabar-control
            topologyKey: kubernetes.io/hostname
      automountServiceAccountToken: false
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: cinnabar-control
      securityContext:
        fsGroup: 7400
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 7400
        runAsNonRoot: true
        runAsUser: 7400
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: cinnabar-control
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app: cinnabar-control
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      terminationGracePeriodSeconds: 30
      initContainers:
        # Writes the configuration, then waits until this node has bootstrapped a cluster or has a join token.
        - name: wait
          image: "cinnabar:0.5.0"
          imagePullPolicy: IfNotPresent
          env:
          - name: CINNABAR_CONFIG
            value: /operator/contexts.toml
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
          - mountPath: /api
            name: api
          - mountPath: /var/backups/cinnabar
            name: archives
          - mountPath: /config
            name: config
          - mountPath: /var/lib/cinnabar
            name: data
          - mountPath: /keeper
            name: keeper
          - mountPath: /operator
            name: operator
          command:
            - sh
            - -c
            - |
              trap exit TERM
              # A pod that an upgrade has not reached keeps its configuration, because the new one may be wrong.
              if grep -q 30336ee6e3f849886df999466fd55b608c173a7ccee85ac96494250f1637d2e2 /config/checksum || [ ! -s /var/lib/cinnabar/control.toml ]; then
                sed "s/@POD@/$HOSTNAME/" /config/control.toml /config/key-source.toml /config/audiences.toml >/var/lib/cinnabar/control.toml
              fi
              # With fsGroup, the kubelet makes a restored or moved volume group-accessible. The node rejects such key files.
              find /var/lib/cinnabar/ -mindepth 1 -name lost+found -prune -o ! -type l -perm /077 -exec chmod go= {} +
              # The key `hold` in the ConfigMap keeps a node stopped, so that its volumes can be read.
              until [ -e /var/lib/cinnabar/start ] && [ ! -e /config/hold ]; do sleep 2; done
      containers:
        - name: control
          image: "cinnabar:0.5.0"
          imagePullPolicy: IfNotPresent
          env:
          - name: CINNABAR_CONFIG
            value: /operator/contexts.toml
          resources:
            requests:
              cpu: 250m
              memory: 512Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
          - mountPath: /api
            name: api
          - mountPath: /var/backups/cinnabar
            name: archives
          - mountPath: /config
            name: config
          - mountPath: /var/lib/cinnabar
            name: data
          - mountPath: /keeper
            name: keeper
          - mountPath: /operator
            name: operator
          args: [server, control, --config, /var/lib/cinnabar/control.toml]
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
    # Each voter writes backups here. Set a storageClassName in a different failure domain from `data`.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: archives
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
