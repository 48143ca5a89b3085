# Generated from deploy/helm by scripts/generate/manifests. See docs/operations/kubernetes.md.
---
apiVersion: scheduling.k8s.io/v1
kind: PriorityClass
metadata:
  name: cinnabar-edge
value: 1000000000
description: An edge gets room before the pods that read from it, and is evicted after them.
---
# Runs an edge on every machine. Local pods connect to /run/cinnabar/edge.sock on the host. Anyone who can start pods under this service
# account can join as an edge and obtain the edges' keys.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
data:
  checksum: "b8ed9f330359a4d2052ab95a82accb41d45780a590bea9e0701add8ea000c62b"
  edge.toml: |
    [node]
    name = "@NODE@"
    data_dir = "/var/lib/cinnabar/edge"
    [control]
    endpoints = [
      "cinnabar-control-0.cinnabar-control.cinnabar.svc:7400",
      "cinnabar-control-1.cinnabar-control.cinnabar.svc:7400",
      "cinnabar-control-2.cinnabar-control.cinnabar.svc:7400"
    ]
    [listen]
    grpc = "[::]:7500"
    # Used by the probes. This port is unauthenticated, so network-policy.yaml blocks other namespaces.
    health = "[::]:7501"
    [listen.unix]
    path = "/run/cinnabar/edge.sock"
    [join]
    # The pod's token is patched in once its audience is known. Until there is a pin, the edge uses a join token.
    pod_token_file = "/identity/token"
    pin_file = "/pin/pin"
    token_file = "/join/token"
    # A rebuilt machine replaces its previous edge.
    replace = true
    [certificates]
    names = ["cinnabar-edge.cinnabar.svc","cinnabar-edge.cinnabar","cinnabar-edge.cinnabar.svc.cluster.local"]
    [[keeper]]
    kind = "file"
    name = "secret"
    path = "/keeper/key"
---
# For clients that cannot mount the socket.
apiVersion: v1
kind: Service
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
spec:
  # A reader that reconnects returns to its edge, which matters during a rollout.
  sessionAffinity: ClientIP
  ipFamilyPolicy: PreferDualStack
  selector:
    app: cinnabar-edge
  ports:
    - name: https
      port: 7500
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: cinnabar-edge
  namespace: "cinnabar"
spec:
  selector:
    matchLabels:
      app: cinnabar-edge
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 1
  template:
    metadata:
      labels:
        app: cinnabar-edge
      annotations:
        checksum/config: b8ed9f330359a4d2052ab95a82accb41d45780a590bea9e0701add8ea000c62b
    spec:
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions:
              - key: eks.amazonaws.com/compute-type
                operator: NotIn
                values:
                - fargate
              - key: type
                operator: NotIn
                values:
                - virtual-kubelet
      automountServiceAccountToken: false
      nodeSelector:
        kubernetes.io/os: linux
      priorityClassName: cinnabar-edge
      securityContext:
        fsGroup: 7400
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: cinnabar-edge
      tolerations:
      - operator: Exists
      terminationGracePeriodSeconds: 30
      initContainers:
        # Writes the configuration, and waits until the edge knows its cluster.
        - name: prepare
          image: "cinnabar:0.5.0"
          imagePullPolicy: IfNotPresent
          env:
          - name: NODE
            valueFrom:
              fieldRef:
                fieldPath: spec.nodeName
          resources:
            requests:
              cpu: 50m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              add:
              - CHOWN
              - DAC_OVERRIDE
              - FOWNER
              drop:
              - ALL
            readOnlyRootFilesystem: true
            runAsNonRoot: false
            runAsUser: 0
          volumeMounts:
          - mountPath: /config
            name: config
          - mountPath: /var/lib/cinnabar
            name: data
          - mountPath: /join
            name: join
          - mountPath: /keeper
            name: keeper
          - mountPath: /pin
            name: pin
          - mountPath: /run/cinnabar
            name: run
          command:
            - sh
            - -c
            - |
              trap exit TERM
              name=$(printf %s "$NODE" | tr -c a-z0-9 -)
              # Node names are limited to 63 bytes. The hash keeps truncated names unique.
              [ ${#name} -le 63 ] || name=$(printf %.54s "$name")-$(printf %s "$NODE" | sha256sum | cut -c 1-8)
              echo "this edge is $name"
              cd /var/lib/cinnabar
              # A pod that an upgrade has not reached keeps its configuration, because the new one may be wrong.
              if grep -q b8ed9f330359a4d2052ab95a82accb41d45780a590bea9e0701add8ea000c62b /config/checksum || [ ! -s edge.toml ]; then sed "s/@NODE@/$name/" /config/edge.toml >edge.toml; fi
              [ -e edge/identity/node.pem ] || echo "waiting for the ConfigMap cinnabar-edge-pin"
              until [ -e edge/identity/node.pem ] || [ -s /pin/pin ] || [ -s /join/token ]; do sleep 2; done
              # The data of an earlier installation cannot be decrypted. A node's certificate contains its cluster's id.
              if [ -s /pin/pin ] && [ -s edge/identity/node.pem ] &&
                ! sed -n '/END/q; /^[A-Za-z0-9+\/=]*$/p' edge/identity/node.pem | base64 -d | grep -aq "$(cut -d . -f 1 /pin/pin)"; then
                echo "moving the data of another cluster to former-edge"
                rm -rf former-edge && mv edge former-edge
              fi
              # Nor can its keys, if it never joined.
              [ ! -s /pin/pin ] || [ -e edge/identity/node.pem ] || rm -rf edge/identity
              # Do not leave a join token on disk: an attacker could join with it.
              rm -f join.token
              chown -R 7400:7400 /var/lib/cinnabar /run/cinnabar
              chmod 0750 /run/cinnabar
      containers:
        - name: edge
          image: "cinnabar:0.5.0"
          imagePullPolicy: IfNotPresent
          resources:
            requests:
              cpu: 50m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
            runAsGroup: 7400
            runAsNonRoot: true
            runAsUser: 7400
          volumeMounts:
          - mountPath: /config
            name: config
          - mountPath: /var/lib/cinnabar
            name: data
          - mountPath: /join
            name: join
          - mountPath: /keeper
            name: keeper
          - mountPath: /pin
            name: pin
          - mountPath: /run/cinnabar
            name: run
          args: [server, edge, --config, /var/lib/cinnabar/edge.toml]
          ports:
            - name: https
              containerPort: 7500
            - name: health
              containerPort: 7501
          livenessProbe:
            httpGet:
              path: /livez
              port: health
            timeoutSeconds: 10
            failureThreshold: 30
          readinessProbe:
            httpGet:
              path: /readyz
              port: health
            timeoutSeconds: 10
      volumes:
        - name: data
          hostPath:
            path: /var/lib/cinnabar-edge
            type: DirectoryOrCreate
        - name: run
          hostPath:
            path: /run/cinnabar
            type: DirectoryOrCreate
        - name: config
          configMap:
            name: cinnabar-edge
        - name: pin
          configMap:
            name: cinnabar-edge-pin
            optional: true
        - name: join
          secret:
            secretName: cinnabar-edge-join
            optional: true
            defaultMode: 0440
        - name: keeper
          secret:
            secretName: cinnabar-edge-keeper
            defaultMode: 0440
